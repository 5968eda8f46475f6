"""Stop Services from using the pods of a host whose kernel no longer answers (docs/concepts/host-failure.md).

    misses a keepalive ──▶ witnesses probe it ── gone ──▶ its pods are marked not ready

Nothing is stored, and nothing is undone here: a kubelet that is alive marks its pods ready again.
"""

from __future__ import annotations

import asyncio
from functools import partial
from math import inf

from kubefort.errors import KubefortError
from kubefort.model.text import format_names
from kubefort.system import log
from kubefort.system.reachability import is_reachable

from kubefort_coordinator.core.clients.kubernetes import drain
from kubefort_coordinator.core.clients.kubernetes.client import KubernetesClient
from kubefort_coordinator.core.context import Coordinator
from kubefort_coordinator.core.engine.controller import Controller
from kubefort_coordinator.core.engine.runner import Runner
from kubefort_coordinator.core.state.records.documents import HostRecord
from kubefort_coordinator.features.host_failure import endpoints, witnesses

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

    async def check(self) -> None:
        hosts = self._watched_hosts()
        now = self._coordinator.monotonic()
        silent = self._update_silent_hosts(hosts)
        for host in sorted(silent, key=lambda host: self._examine_at[host.name]):
            if self._examine_at[host.name] <= now and len(self.tasks) < AT_ONCE:
                self.start(host.name, partial(self._examine_and_reschedule, host))
        self.keep_only(self._examine_at)
        self.interval_s = max(POLL_S, POLL_S_PER_HOST * len(hosts)) if hosts else IDLE_S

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
        """Take the pods of a silent host out of their Services if it is dead. Raises KubefortError.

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
        (is_ready, _), renew_time = await asyncio.gather(api.node_ready(name), _lease_renew_time(api, name))
        # A kubelet that has renewed its lease since the host was found dead has proved the witnesses wrong.
        was_wrongly_found_dead = name in self._dead and self._dead[name] != renew_time
        if not is_ready or was_wrongly_found_dead:
            return NOT_READY_S
        if self._network_fault():
            return RETRY_S

        testimony = await witnesses.probe(coordinator, host, cluster.dead_host_seconds)
        if testimony.life == "alive":
            self._dead.pop(name, None)
            return AGAIN_S
        if not is_agreed(testimony):
            return RETRY_S
        return await self._remove_endpoints(api, name, testimony, renew_time)

    async def _remove_endpoints(
        self, api: KubernetesClient, name: str, testimony: witnesses.Testimony, renew_time: str | None
    ) -> float:
        """Mark a dead host's pods not ready, unless the evidence has changed during the probe. Returns like `examine`.

        `renew_time` is that of the host's lease before the probe.
        """
        coordinator = self._coordinator
        gone_hosts = self._vanished | self._dead.keys()
        latest_renew_time, pods = await asyncio.gather(
            _lease_renew_time(api, name), endpoints.removable_on(api, name, gone_hosts)
        )
        has_renewed_lease = latest_renew_time != renew_time
        if has_renewed_lease or coordinator.sessions.answers(name):
            return AGAIN_S
        if self._network_fault() or not self._watched_hosts():
            return RETRY_S

        self._dead[name] = renew_time
        if marked := await endpoints.remove(api, pods, f"the kernel of {name} does not answer other hosts"):
            names = format_names(sorted(drain.full_name(pod) for pod in marked))
            message = f"{name} does not answer ({testimony}), so Services no longer use these pods: {names}"
            coordinator.events.record(name, "EndpointsRemoved", message, warning=True)
        return AGAIN_S  # a pod that had to stay may have a replacement then

    def _network_fault(self) -> str | None:
        """Return why the silence is more likely a fault of the network than of single hosts, or None."""
        hosts = self._coordinator.hosts.members()
        answering = sum(self._coordinator.sessions.answers(host.name) for host in hosts)
        return blocker(hosts=len(hosts), answering=answering, vanished=len(self._vanished))

    def _api(self) -> KubernetesClient:
        """Return a client that does not wait for a dead API server."""
        coordinator = self._coordinator
        control_planes = [plane.name for plane in coordinator.hosts.control_planes()]
        answering = [name for name in control_planes if coordinator.sessions.answers(name)]
        api = coordinator.kubernetes(*answering)
        api.timeout = REQUEST_TIMEOUT_S
        return api


async def _lease_renew_time(api: KubernetesClient, name: str) -> str | None:
    """Return when a node's kubelet last renewed its Lease, or None if there is none."""
    lease = await api.get("Lease", name, "kube-node-lease", "coordination.k8s.io/v1") or {}
    renew_time: str | None = lease.get("spec", {}).get("renewTime")
    return renew_time
