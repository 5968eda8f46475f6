"""Stop Services from using a host whose kernel no longer answers (docs/concepts/host-failure.md).

    misses a keepalive ──▶ witnesses probe it ── gone ─┬─▶ its pods are marked not ready
                                                       └─▶ its API server leaves the `kubernetes` Service

Nothing is stored, and nothing is undone here: a kubelet that is alive marks its pods ready again, and an API server
adds itself again.
"""

import asyncio
import time
from functools import partial
from math import inf
from typing import NamedTuple

from kubefort.errors import KubefortError
from kubefort.model.settings.cluster import CONTROL_PLANE
from kubefort.model.text import format_names
from kubefort.system import log
from kubefort.system.reachability import is_reachable

from kubefort_coordinator.core.clients.kubernetes.client import KubernetesClient
from kubefort_coordinator.core.context import Coordinator
from kubefort_coordinator.core.engine.controller import Controller
from kubefort_coordinator.core.engine.runner import Runner
from kubefort_coordinator.core.state.records.documents import HostRecord
from kubefort_coordinator.features.host_failure import api_servers, endpoint_slices, endpoints
from kubefort_coordinator.features.host_failure.endpoint_slices import ManagerLease
from kubefort_coordinator.lifecycle.hosts import witnesses
from kubefort_coordinator.lifecycle.workloads import eviction as drain

LOG = log.get("dead-hosts")

POLL_S = 0.25
POLL_S_PER_HOST = 0.0005
IDLE_S = 5.0
"""The poll interval while no host is watched."""
RETRY_S = 0.5
"""The time until a host is examined again, if there was no result."""
AGAIN_S = 3.0
"""Likewise, after a result."""
NOT_READY_S = 30.0
"""Likewise, once Kubernetes has noticed its loss."""
TAKEOVER_POLL_S = 0.1
REQUEST_TIMEOUT_S = 3.0
AT_ONCE = 16
MIN_WITNESSES = 2
MAX_VANISHED = 10


def blocker(hosts: int, answering: int, vanished: int) -> str | None:
    """Return why the silence of hosts is more likely a fault of the network, or of the coordinator's host, or None."""
    if 2 * answering <= hosts:
        return f"only {answering} of {hosts} hosts answer the coordinator"
    tenth_of_hosts = max(1, hosts // 10)
    if vanished > min(tenth_of_hosts, MAX_VANISHED):
        return f"{vanished} hosts have vanished at once"
    return None


def is_agreed(testimony: witnesses.Testimony) -> bool:
    """Return whether several witnesses find the host gone, and none finds it alive."""
    gone_count = sum(statement.life == "gone" for statement in testimony.statements)
    return testimony.life != "alive" and gone_count >= MIN_WITNESSES


class _Leases(NamedTuple):
    """When a node's kubelet last renewed its Lease, or None if there is none; and the controller managers' lease."""

    node_renew_time: str | None
    manager: ManagerLease


class DeadHosts(Controller):
    """Examines the hosts that have fallen silent, each time with new evidence. Sends no request while all answer."""

    name = "dead-hosts"
    interval_s = POLL_S

    def __init__(self, coordinator: Coordinator, runner: Runner) -> None:
        super().__init__(coordinator, runner)
        # Silent host → when to examine it, in monotonic seconds; minus infinity for at once.
        self._examine_at: dict[str, float] = {}
        # The silent hosts that show no sign of life, and that Services still use.
        self._vanished: set[str] = set()
        # Silent host that was found dead → the renewTime that its lease had then.
        self._dead: dict[str, str | None] = {}
        # All watched hosts if none was silent at the last check, and otherwise empty.
        self._answering: list[str] = []
        self._seen_change_count = -1

    async def check(self) -> None:
        self._seen_change_count = self._coordinator.changed.count
        hosts = self._watched_hosts()
        now = self._coordinator.monotonic()
        silent = self._update_silent_hosts(hosts)
        # After a takeover, all hosts are silent at first, and the dead one is most likely the previous leader's.
        silent.sort(key=lambda host: (self._examine_at[host.name], host.role != CONTROL_PLANE))
        for host in silent:
            if self._examine_at[host.name] <= now and len(self.tasks) < AT_ONCE:
                self.start(host.name, partial(self._examine_and_reschedule, host))
        self.keep_only(self._examine_at)
        self._answering = [] if silent else [host.name for host in hosts]
        self.interval_s = max(POLL_S, POLL_S_PER_HOST * len(hosts)) if hosts else IDLE_S

    async def idle(self) -> None:
        """Ask only the kernel while all hosts answer and nothing changes, which costs a fraction of a check."""
        coordinator = self._coordinator
        while self._answering and coordinator.changed.count == self._seen_change_count:
            if not all(coordinator.sessions.answers(name) for name in self._answering):
                return
            await asyncio.sleep(self.interval_s * self._supervisor.time_scale)

    def _watched_hosts(self) -> list[HostRecord]:
        """Return all members, or none if the feature is off or a host could not have enough witnesses."""
        record = self._coordinator.records.cluster()
        if record is None or not record.bootstrapped or record.unconfirmed or not record.cluster.dead_host_seconds:
            return []
        hosts = self._coordinator.hosts.members()
        return hosts if len(hosts) > MIN_WITNESSES else []

    def _update_silent_hosts(self, hosts: list[HostRecord]) -> list[HostRecord]:
        """Return the hosts that do not answer, and forget all others."""
        sessions = self._coordinator.sessions
        silent = []
        for host in hosts:
            if sessions.answers(host.name):
                continue
            # A host that is disconnected but not overdue may just be waiting to reconnect.
            if sessions.session(host.name).connections or sessions.is_overdue(host.name):
                silent.append(host)
        self._examine_at = {host.name: self._examine_at.get(host.name, -inf) for host in silent}
        self._vanished &= self._examine_at.keys()
        self._dead = {name: renew_time for name, renew_time in self._dead.items() if name in self._examine_at}
        return silent

    async def _examine_and_reschedule(self, host: HostRecord) -> None:
        """Examine a host, and set the time of its next examination."""
        pause_s = NOT_READY_S  # applies if `examine` raises an unexpected error
        try:
            pause_s = await self.examine(host)
        except KubefortError as error:
            LOG.info("cannot examine a silent host", host=host.name, error=error.message)
            pause_s = RETRY_S
        finally:
            # `examine` returns the shortest pause, RETRY_S, only while it cannot tell whether the host is dead.
            is_decided = pause_s > RETRY_S
            if is_decided:
                self._vanished.discard(host.name)
            is_still_silent = host.name in self._examine_at
            if is_still_silent:
                self._examine_at[host.name] = self._coordinator.monotonic() + pause_s

    async def examine(self, host: HostRecord) -> float:
        """Take a silent host out of the Services if it is dead. Raises KubefortError.

        Return the seconds until the host is examined again. It counts as dead only if its node is still Ready, so
        that Kubernetes has not acted yet, no fault of the network is likely, and the witnesses agree that it is
        gone. This also updates `_vanished` and `_dead`.
        """
        coordinator = self._coordinator
        name = host.name
        if not coordinator.sessions.session(name).connections and await is_reachable(host.address):
            self._dead.pop(name, None)  # only its agent is down
            return AGAIN_S
        if name not in self._dead:
            self._vanished.add(name)

        api = self._api()
        cluster = coordinator.records.require_cluster().cluster
        (is_ready, _), leases = await asyncio.gather(api.node_ready(name), _read_leases(api, name))
        # A kubelet that has renewed its lease since the host was found dead has proved the witnesses wrong.
        was_wrongly_found_dead = name in self._dead and self._dead[name] != leases.node_renew_time
        if not is_ready or was_wrongly_found_dead:
            return NOT_READY_S
        await self._wait_for_witnesses_after_takeover(name)
        if self._network_fault():
            return RETRY_S

        testimony = await witnesses.probe(coordinator, host, cluster.dead_host_seconds)
        if testimony.life == "alive":
            self._dead.pop(name, None)
            return AGAIN_S
        if not is_agreed(testimony):
            return RETRY_S
        return await self._remove_endpoints(host, testimony, leases)

    async def _wait_for_witnesses_after_takeover(self, silent_host: str) -> None:
        """If this coordinator has just taken over, wait until most agents have found it, and no longer."""
        sessions = self._coordinator.sessions
        while sessions.is_reconnecting(silent_host) and self._network_fault():  # noqa: ASYNC110 - both end with time
            await asyncio.sleep(TAKEOVER_POLL_S)

    async def _remove_endpoints(self, host: HostRecord, testimony: witnesses.Testimony, leases: _Leases) -> float:
        """Take a dead host out of the Services, unless the evidence has changed meanwhile. Returns like `examine`.

        `leases` are from before the probe.
        """
        name = host.name
        api = self._api()
        gone_hosts = self._vanished | self._dead.keys()
        latest_leases, removable = await asyncio.gather(
            _read_leases(api, name), endpoints.removable_on(api, name, gone_hosts)
        )
        has_renewed_lease = latest_leases.node_renew_time != leases.node_renew_time
        if has_renewed_lease or self._coordinator.sessions.answers(name):
            return AGAIN_S
        if self._network_fault() or not self._watched_hosts():
            return RETRY_S

        self._dead[name] = leases.node_renew_time
        self._coordinator.sessions.found_dead(name)
        is_manager_working = endpoint_slices.is_manager_working(leases.manager, latest_leases.manager)
        # If one half fails, the other must not outlast this examination, where nothing would cancel it.
        outcomes = await asyncio.gather(
            self._remove_pods(api, name, testimony, removable, is_manager_working=is_manager_working),
            self._remove_api_server(api, host, testimony),
            return_exceptions=True,
        )
        for outcome in outcomes:
            if outcome is not None:
                raise outcome
        return AGAIN_S  # a pod that had to stay may have a replacement then

    async def _remove_pods(
        self,
        api: KubernetesClient,
        name: str,
        testimony: witnesses.Testimony,
        removable: endpoints.RemovablePods,
        *,
        is_manager_working: bool,
    ) -> None:
        """Mark a dead host's pods not ready. Unless a controller manager does so, also change their EndpointSlices."""
        now = time.strftime("%Y-%m-%dT%H:%M:%SZ", time.gmtime())
        marked = await endpoints.remove(api, removable.pods, f"the kernel of {name} does not answer other hosts", now)
        if not marked:
            return
        pod_names = format_names(sorted(drain.full_name(pod) for pod in marked))
        self._record_removal(name, testimony, f"Services no longer use these pods: {pod_names}")
        if not is_manager_working:
            await endpoint_slices.publish_not_ready(api, removable.slices, marked, not_ready_since=now)

    async def _remove_api_server(self, api: KubernetesClient, host: HostRecord, testimony: witnesses.Testimony) -> None:
        """Take a dead host's API server, if it has one, out of the `kubernetes` Service."""
        live_hosts = self._answering_control_planes()
        if host.role != CONTROL_PLANE or not live_hosts:
            return
        cluster = self._coordinator.records.require_cluster().cluster
        if not api_servers.is_removable(cluster):
            return
        live_addresses = [live_host.address for live_host in live_hosts]
        async with self._coordinator.etcd(*live_hosts) as etcd:
            etcd.timeout = REQUEST_TIMEOUT_S
            is_removed = await api_servers.remove(api, etcd, cluster, host.address, live_addresses)
        if is_removed:
            self._record_removal(host.name, testimony, "the Service kubernetes no longer uses its API server")

    def _record_removal(self, name: str, testimony: witnesses.Testimony, consequence: str) -> None:
        message = f"{name} does not answer ({testimony}), so {consequence}"
        self._coordinator.events.record(name, "EndpointsRemoved", message, warning=True)

    def _network_fault(self) -> str | None:
        """Return why the silence is more likely a fault of the network than of single hosts, or None."""
        hosts = self._coordinator.hosts.members()
        answering = sum(self._coordinator.sessions.answers(host.name) for host in hosts)
        return blocker(hosts=len(hosts), answering=answering, vanished=len(self._vanished))

    def _answering_control_planes(self) -> list[HostRecord]:
        coordinator = self._coordinator
        return [host for host in coordinator.hosts.control_planes() if coordinator.sessions.answers(host.name)]

    def _api(self) -> KubernetesClient:
        """Return a client that does not wait for a dead API server."""
        coordinator = self._coordinator
        names = [host.name for host in self._answering_control_planes()]
        if not names:  # this coordinator has just taken over, and no agent has found it yet
            gone_hosts = self._vanished | self._dead.keys()
            names = [host.name for host in coordinator.hosts.control_planes() if host.name not in gone_hosts]
        api = coordinator.kubernetes(*names)
        api.timeout = REQUEST_TIMEOUT_S
        return api


async def _read_leases(api: KubernetesClient, node: str) -> _Leases:
    node_lease, manager_lease = await asyncio.gather(
        api.get("Lease", node, "kube-node-lease", "coordination.k8s.io/v1"), endpoint_slices.manager_lease(api)
    )
    node_renew_time = (node_lease or {}).get("spec", {}).get("renewTime")
    return _Leases(node_renew_time, manager_lease)
