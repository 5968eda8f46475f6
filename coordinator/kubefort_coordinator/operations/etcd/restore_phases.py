"""Phases that restore etcd from a snapshot or from the data of a surviving member."""

from __future__ import annotations

from dataclasses import dataclass
from typing import ClassVar

import msgspec
from kubefort.errors import KubefortError, Refused, Unavailable
from kubefort.kubeadm.addresses import endpoint, split_endpoint
from kubefort.model import reasons
from kubefort.model.spec import EtcdMembership, EtcdRestore, RestoreCheck

from kubefort_coordinator.cluster import etcd_repair, snapshots
from kubefort_coordinator.cluster.etcd_members import peer_url
from kubefort_coordinator.cluster.health.host_health import not_converged
from kubefort_coordinator.context import Coordinator
from kubefort_coordinator.desired.render import node_of
from kubefort_coordinator.engine.phase import DONE, Done, Outcome, Phase, Wait, wait_for_all
from kubefort_coordinator.engine.queue import RECONNECT_S
from kubefort_coordinator.phases.control_plane import POLL_INTERVAL_S
from kubefort_coordinator.phases.restart import now
from kubefort_coordinator.state.retention import BEFORE_RESTORE
from kubefort_coordinator.util.text import format_names

UNREACHABLE_S = 20.0
"""How long etcd must be unreachable before quorum counts as lost: longer than an election or a member restart."""


def _is_replaced(coordinator: Coordinator) -> bool:
    """Return whether a host has already been told to start the restored cluster."""
    record = coordinator.records.require_cluster()
    members = (host.etcd for host in coordinator.hosts.control_planes("etcd") if host.etcd)
    return record.restored == record.etcd_token or any(each.token == record.etcd_token for each in members)


@dataclass(frozen=True)
class TryRestore(Phase):
    """Have the host download and test-restore `snapshot`, or its own data if that is "". Nothing stops meanwhile.

    `hosts` are the control-plane hosts in the restore. All of them must be able to follow it.
    """

    snapshot: str = ""
    hosts: tuple[str, ...] = ()
    name: ClassVar[str] = "try-restore"
    deadline: ClassVar[float] = 1800.0

    @property
    def title(self) -> str:
        if self.snapshot:
            return f"Copy snapshot {self.snapshot} to {self.host} and test the restore"
        return f"Test the restore of the etcd data on {self.host}"

    async def run(self, coordinator: Coordinator) -> Outcome:
        token = coordinator.records.require_cluster().etcd_token
        if _is_replaced(coordinator):
            return DONE
        coordinator.hosts.require_unpaused(*self.hosts)
        if away := [name for name in self.hosts if 0 < coordinator.sessions.disconnected_for(name) < RECONNECT_S]:
            return Wait(f"the agent on {format_names(away)} to reconnect", 1.0)  # the coordinator may have restarted
        _require_connected(coordinator, self.hosts)
        if blocker := next(filter(None, map(coordinator.fencing.blocker, self.hosts)), ""):
            return Wait(blocker)
        source = coordinator.records.require_snapshot(self.snapshot).data if self.snapshot else None
        with coordinator.publisher.transaction():
            coordinator.publisher.update_host(self.host, restore_check=RestoreCheck(token, source))
            coordinator.publisher.advance_stage(self.host, "etcd")
        status = coordinator.sessions.session(self.host).status
        if status is not None and status.observed_generation == coordinator.publisher.generation(self.host):
            if status.restore_check == token:
                return DONE
            for failure in status.pending_with(reasons.RESTORE_CHECK_FAILED):
                raise KubefortError(
                    f"cannot restore etcd on {self.host}, so nothing was stopped: {failure.message}",
                    "fix the cause and re-run the command, or restore from another snapshot or host",
                )
        return Wait(not_converged(coordinator, self.host) or f"{self.host} to test the restore", POLL_INTERVAL_S)


def _require_connected(coordinator: Coordinator, hosts: tuple[str, ...]) -> None:
    """Raise Refused if a host has disconnected: a rack may fail host by host, and the restore would hang."""
    disconnected = [name for name in hosts if coordinator.sessions.session(name).connections <= 0]
    if disconnected:
        raise Refused(
            f"{', '.join(disconnected)} disconnected after the restore started; nothing was stopped",
            "re-run `kfctl etcd restore` to continue with the remaining hosts",
        )


@dataclass(frozen=True)
class SaveCurrentData(Phase):
    """Save a snapshot of the data that the restore discards. etcd may be broken, so a failure only warns."""

    name: ClassVar[str] = "save-current-data"
    exclusive: ClassVar[bool] = True

    @property
    def title(self) -> str:
        return "Save a snapshot of the current data"

    async def run(self, coordinator: Coordinator) -> Outcome:
        try:
            record = await snapshots.create(coordinator, series=BEFORE_RESTORE)
        except KubefortError as error:
            return Done(f"the current data is kept only in /var/lib/etcd/member.before-*: {error.message}")
        return Done(f"to undo this restore, run `kfctl etcd restore {record.name} --discard-current-data`")


@dataclass(frozen=True)
class RequireLostQuorum(Phase):
    """Refuse to replace an etcd cluster that still has quorum. `hosts` are the hosts in the restore."""

    hosts: tuple[str, ...] = ()
    name: ClassVar[str] = "require-lost-quorum"
    deadline: ClassVar[float] = 300.0

    @property
    def title(self) -> str:
        return "Verify that etcd has lost quorum"

    async def run(self, coordinator: Coordinator) -> Outcome:
        if _is_replaced(coordinator) or not coordinator.hosts.control_planes("etcd"):
            return DONE
        token = coordinator.records.require_cluster().etcd_token
        try:
            async with coordinator.etcd() as etcd:
                members = await etcd.members()
        except Unavailable as error:
            healthy = [host.name for host in coordinator.hosts.control_planes() if _serves(coordinator, host.name)]
            if coordinator.timers.elapsed("etcd-unreachable", token, active=not healthy) >= UNREACHABLE_S:
                _require_connected(coordinator, self.hosts)
                return DONE
            why = f"the API server is still healthy on {', '.join(healthy)}" if healthy else error.message
            return Wait(f"etcd to respond, or to stay unreachable for {UNREACHABLE_S:.0f} s ({why})", 1.0)
        raise Refused(
            f"etcd still has quorum ({len(members)} members): a restore would discard its current data",
            "run `kfctl doctor` to diagnose the problem, or pass --discard-current-data to restore anyway",
        )


def _serves(coordinator: Coordinator, name: str) -> bool:
    """Return whether the host's API server is ready, which requires etcd quorum."""
    session = coordinator.sessions.session(name)
    condition = session.status.condition("kube-apiserver") if session.status and session.connections > 0 else None
    return condition is not None and condition.ok


@dataclass(frozen=True)
class StopControlPlanes(Phase):
    """Stop all API servers and etcd members of the old cluster. Other pods keep running.

    A host that is not in `hosts` stops them when it reconnects.
    """

    hosts: tuple[str, ...] = ()
    name: ClassVar[str] = etcd_repair.STOP_PHASE

    @property
    def title(self) -> str:
        return f"Stop etcd and the API servers on {', '.join(self.hosts)}"

    async def run(self, coordinator: Coordinator) -> Outcome:
        record = coordinator.records.require_cluster()
        former = coordinator.hosts.control_planes("etcd") if record.restored != record.etcd_token else ()
        with coordinator.publisher.transaction():
            for host in former:
                if host.etcd is not None and host.etcd.token != record.etcd_token:
                    coordinator.publisher.update_host(host.name, etcd=None)
        stopped = [name for name in self.hosts if coordinator.records.require_host(name).etcd is None]
        return wait_for_all([_not_stopped(coordinator, name) for name in stopped], POLL_INTERVAL_S)


def _not_stopped(coordinator: Coordinator, name: str) -> str:
    """Return what to wait for until a host has removed its control plane, or "".

    An agent removes before it applies, and what it reports until then names no resource. So a resource that keeps
    failing, such as a snapshot copy on a full disk, does not hold up the restore with etcd stopped.
    """
    wait, status = not_converged(coordinator, name), coordinator.sessions.session(name).status
    if status is None or status.observed_generation != coordinator.publisher.generation(name):
        return wait
    removed = status.pending and all(each.resource and each.reason != reasons.UNWANTED for each in status.pending)
    return "" if removed else wait


@dataclass(frozen=True)
class RestoreEtcd(Phase):
    """Start a one-member cluster from `snapshot`, or from the host's own data if it is "". The old data is kept."""

    snapshot: str = ""
    name: ClassVar[str] = "restore-etcd"
    exclusive: ClassVar[bool] = True

    @property
    def title(self) -> str:
        return f"Restore etcd on {self.host} from {self.snapshot or 'its local data'}"

    async def run(self, coordinator: Coordinator) -> Outcome:
        record, host = coordinator.records.require_cluster(), coordinator.records.require_host(self.host)
        if host.etcd is None:
            members = ((host.name, peer_url(host)),)
            membership = EtcdMembership(members, "new", record.etcd_token, self._source(coordinator))
            with coordinator.publisher.transaction():
                self._move_endpoint(coordinator)
                coordinator.publisher.update_host(host.name, etcd=membership)
                coordinator.publisher.advance_stage(host.name, "control-plane")
            return Wait(f"{host.name} to start the restore", POLL_INTERVAL_S)
        async with coordinator.etcd(host) as etcd:
            try:
                await etcd.members()
                revision = await etcd.revision()
            except Unavailable as error:
                return Wait(
                    not_converged(coordinator, host.name) or f"etcd on {host.name} ({error.message})", POLL_INTERVAL_S
                )
        if record.restored != record.etcd_token:
            with coordinator.publisher.transaction():
                coordinator.publisher.update_host(
                    host.name, etcd=msgspec.structs.replace(host.etcd, restore=None), restore_check=None
                )
                coordinator.publisher.update_cluster(restored=record.etcd_token, first=host.name, revision=revision)
                for each in coordinator.records.hosts():  # a kubelet registers its node only when it starts
                    coordinator.publisher.update_host(
                        each.name, restarts={**each.restarts, "kubelet": now(coordinator)}
                    )
        return DONE

    def _source(self, coordinator: Coordinator) -> EtcdRestore:
        """Return the source. Earlier restores have raised the revision far above that of an older snapshot."""
        if not self.snapshot:
            return EtcdRestore()
        snapshot = coordinator.records.require_snapshot(self.snapshot)
        known = (
            coordinator.records.require_cluster().revision,
            *(each.revision for each in coordinator.records.snapshots()),
        )
        return EtcdRestore(snapshot.data, max(known) - snapshot.revision)

    def _move_endpoint(self, coordinator: Coordinator) -> None:
        """Point the API endpoint at this host if it is the address of a disconnected control-plane host."""
        record, host = coordinator.records.require_cluster(), coordinator.records.require_host(self.host)
        known = split_endpoint(record.cluster.endpoint)[0] if record.cluster.endpoint else ""
        disconnected = [
            each for each in coordinator.hosts.control_planes() if coordinator.sessions.disconnected_for(each.name) > 0
        ]
        if any(known == each.address for each in disconnected):
            cluster = msgspec.structs.replace(record.cluster, endpoint="")
            here = endpoint(cluster, node_of(cluster, host))
            coordinator.publisher.update_cluster(cluster=msgspec.structs.replace(cluster, endpoint=here))


@dataclass(frozen=True)
class ReportOldNodes(Phase):
    """Name the Node objects that the restore put back into an earlier state. They may not be Kubefort's to change."""

    name: ClassVar[str] = "report-old-nodes"

    @property
    def title(self) -> str:
        return "Compare the restored nodes with the hosts"

    async def run(self, coordinator: Coordinator) -> Outcome:
        removed, cordoned = list[str](), list[str]()
        async for page in coordinator.kubernetes().pages("Node"):
            for node in page:
                if coordinator.records.host(name := node["metadata"]["name"]) is None:
                    removed.append(name)
                elif (node.get("spec") or {}).get("unschedulable"):
                    cordoned.append(name)
        found = (
            (removed, "are not hosts of this cluster; delete each with `kubectl delete node NAME`"),
            (cordoned, "are cordoned in the restored data; run `kubectl uncordon NAME` unless that is intended"),
        )
        return Done("\n".join(f"the nodes {format_names(names)} {what}" for names, what in found if names))
