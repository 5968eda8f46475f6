"""What must hold at every moment, judged from the simulated hosts and not from what the coordinator believes."""

import traceback
from collections.abc import Collection, Iterator, Mapping
from typing import TYPE_CHECKING

from kubefort.model.hosts.spec import NodeSpec
from kubefort_coordinator.core.daemon.server import Server
from kubefort_coordinator.lifecycle.backups import snapshots

from tests.explore.etcd import minor
from tests.explore.host import API_SERVER, ETCD, KUBELET, SILENCE_S, Host, Process
from tests.explore.kubernetes import is_evictable
from tests.explore.rest import is_ready

if TYPE_CHECKING:
    from tests.explore.simulation import Simulation

SNAPSHOT_S = 6 * 3600.0 + 2.5 * 3600.0
"""The default interval, one retry, and the lateness of simulated timers."""
NEW_LEADER_S = 600.0
"""The time for a new leader to get a snapshot. One that was cut off has none of the files that were saved meanwhile."""


class Violation(AssertionError):
    """A promise was broken. `kind` names it."""

    def __init__(self, kind: str, message: str) -> None:
        super().__init__(f"{kind}: {message}")
        self.kind = kind


class Promises:
    """Collects violations as they happen, because an exception would only end a simulated agent.

    Attributes:
        removable: The hosts that the operator has asked to remove.
        may_lose_data: Whether the operator has asked for a restore.
    """

    def __init__(self, simulation: Simulation) -> None:
        self._simulation = simulation
        self._found: list[Violation] = []
        self._written: list[str] = []
        self._quorum_since: float | None = None
        self._older_data_at = 0.0
        self._leaders: dict[Server, tuple[str, float]] = {}
        self.removable: set[str] = set()
        self.may_lose_data = False

    def check(self) -> None:
        """Raise the first Violation so far, and then write an object that must never be lost."""
        simulation = self._simulation
        self._raise_errors()
        self._snapshots_on_time()
        if (api := simulation.kubernetes) is not None:
            if (lost := [name for name in self._written if not api.get("configmaps", name)]) and not self.may_lose_data:
                self._broken("destroyed", f"etcd has lost {len(lost)} acknowledged writes")
            self._written.append(f"write-{len(self._written)}")
            api.put("configmaps", {"metadata": {"name": self._written[-1]}})
        self.raise_first()

    def raise_first(self, tolerated: Collection[str] = ()) -> None:
        """Raise the first Violation so far whose kind is not `tolerated`."""
        self._raise_errors()
        for violation in self._found:
            if violation.kind not in tolerated:
                raise violation

    def _raise_errors(self) -> None:
        for error in self._simulation.loop.errors:
            found = error.get("exception", error)
            raise Violation(
                "bug", "".join(traceback.format_exception(found)) if isinstance(found, Exception) else f"{error}"
            )

    def forget(self) -> None:
        """Drop the violations so far, so that `check` raises only new ones."""
        self._found.clear()
        self._simulation.loop.errors.clear()

    def _broken(self, kind: str, message: str) -> None:
        self._found.append(Violation(kind, message))

    def _snapshots_on_time(self) -> None:
        coordinator, now = self._simulation.coordinator, self._simulation.loop.now
        newest = max((each.created for each in snapshots.usable(coordinator)), default=0.0)
        if self.may_lose_data and coordinator.records.require_cluster().data_problem:
            self._older_data_at = now  # an unfinished restore; snapshots of its data would displace better ones
        elected_at = max((since for _, since in self._leaders.values()), default=0.0)
        if now - elected_at < NEW_LEADER_S:
            return
        if self._quorum_since is not None and now - max(newest, self._quorum_since, self._older_data_at) > SNAPSHOT_S:
            self._broken("snapshots", f"the newest snapshot is {(now - newest) / 3600:.0f} h old, with a quorum")

    def after_election(self, server: Server, host: Host) -> None:
        self._leaders[server] = host.name, self._simulation.loop.now

    def after_order(self, host: Host, server: Server) -> None:
        self._is_only_leader(server, f"sends {host.name} an order", 0.0)

    def while_connected(self, host: Host, server: Server) -> None:
        self._is_only_leader(server, f"keeps the agent on {host.name}", SILENCE_S)

    def _is_only_leader(self, server: Server, what: str, grace_s: float) -> None:
        newest = next(reversed(self._leaders))
        name, since = self._leaders[newest]
        if server is not newest and self._simulation.loop.now - since >= grace_s:
            self._broken("two leaders", f"{self._leaders[server][0]} {what}, although {name} has become the leader")

    def before_spec(self, host: Host, new: NodeSpec) -> None:
        if (old := host.spec) and (new.term < old.term or new.generation < old.generation):
            self._broken("two leaders", f"{host.name} gets an older spec than it has")

    def after_change(self) -> None:
        simulation = self._simulation
        sides = {each.is_cut for each in simulation.members if each.member and each.member.serves}
        has_quorum = bool(sides) and any(each.up and each.is_cut in sides for each in simulation.keepers)
        self._quorum_since = (self._quorum_since or simulation.loop.now) if has_quorum else None
        enrolled = [each for each in simulation.members if each.applied and each.applied.reaches("node")]
        servers = {minor(each.running[API_SERVER].release) for each in enrolled if each.serves_api}
        if servers and max(servers) - min(servers) > 1:
            self._broken("skew", f"API servers run the minor versions {sorted(servers)}")
        for host in enrolled if servers else ():
            kubelet, is_worker = host.running.get(KUBELET), host.applied and not host.applied.is_control_plane
            if kubelet and is_worker and not max(servers) - 3 <= minor(kubelet.release) <= min(servers):
                self._broken(
                    "skew", f"{host.name} runs kubelet {kubelet.release} with API servers of {sorted(servers)}"
                )

    def before_restart(self, host: Host, spec: NodeSpec, names: Collection[str], new: Mapping[str, Process]) -> None:
        if ETCD in names and not (spec.etcd is None and self.may_lose_data):
            self._keeps_quorum(host, "stops its etcd member")
        old = host.installed.get(KUBELET)
        if old and KUBELET in new and old.release != new[KUBELET].release and not spec.is_control_plane:
            self._is_drained(host, f"changes its kubelet to {new[KUBELET].release}")
        member, version = host.member, ETCD in new and self._simulation.etcd_versions[new[ETCD].release]
        rafts = {each.member.raft for each in self._simulation.members if each.member and each.member.serves}
        raft = member.raft if member and spec.etcd and spec.etcd.token == host.token else next(iter(rafts), None)
        if version and raft and minor(version) < raft.version and not (spec.etcd and spec.etcd.restore):
            self._broken("skew", f"{host.name} starts etcd {version} in a cluster of version 3.{raft.version}")

    def before_reboot(self, host: Host) -> None:
        self._keeps_quorum(host, "reboots")
        self._is_drained(host, "reboots")

    def before_reset(self, host: Host) -> None:
        if host.name not in self.removable:
            self._broken("destroyed", f"{host.name} is reset, which the operator has not asked for")

    def _keeps_quorum(self, host: Host, what: str) -> None:
        """With fewer than three members, a short outage cannot be avoided."""
        if (member := host.member) is None or not member.serves or len(voters := member.raft.voters) < 3:
            return
        if 2 * sum(each.serves for each in voters if each is not member) <= len(voters):
            self._broken("quorum", f"{host.name} {what}, and the others have no quorum")

    def _is_drained(self, host: Host, what: str) -> None:
        """The pods of the only node cannot move. A host that still waits for its join is no node."""
        if (api := self._simulation.kubernetes) is None or len(api.all("nodes")) == 1:
            return
        own = (each for each in api.all("pods") if each["spec"].get("nodeName") == host.name)
        if pods := [each["metadata"]["name"] for each in own if is_evictable(each) and is_ready(each)]:
            self._broken("drain", f"{host.name} {what} while it runs {', '.join(pods)}")

    def unhealthy(self) -> Iterator[str]:
        """Yield what separates the cluster from a healthy one."""
        simulation, members = self._simulation, self._simulation.members
        record = simulation.coordinator.records.require_cluster()
        if not simulation.has_leader:
            yield "no coordinator leads"
        for host in members:
            if host.is_cut != simulation.leader.is_cut:
                yield f"{host.name} is cut off"
            needed = {KUBELET, *((ETCD, API_SERVER) if host.spec and host.spec.is_control_plane else ())}
            if missing := needed - host.running.keys():
                yield f"{host.name} does not run {', '.join(sorted(missing))}"
            if host.spec and host.spec.paused_until > simulation.loop.now:
                yield f"{host.name} is paused"
            if not simulation.coordinator.records.require_host(host.name).joined:
                yield f"{host.name} has not joined"
        if record.upgrade is not None and not record.upgrade.done:
            yield "an upgrade is unfinished"
        if record.rotation is not None:
            yield "a rotation is unfinished"
        if len({each.running[API_SERVER].release for each in members if API_SERVER in each.running}) > 1:
            yield "the API servers have different versions"
        for state in simulation.operations:
            if state.status in ("running", "paused") and not state.superseded_by:
                yield f"an operation {state.kind} is {state.status}"
        if (api := simulation.kubernetes) is None or not simulation.vip_holder or not simulation.vip_holder.member:
            yield "the API is unavailable"
            return
        serving = {each.member for each in members if each.member and each.member.serves}
        if serving != {*simulation.vip_holder.member.raft.members}:
            yield "the etcd members are not those of the control-plane hosts"
        for host in members:
            if (node := api.get("nodes", host.name)) is None or not is_ready(node):
                yield f"node {host.name} is not Ready"
            elif node["spec"].get("unschedulable") and not self.may_lose_data:  # a restore says so, once
                yield f"node {host.name} is cordoned"
