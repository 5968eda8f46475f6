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
RETRY_S = 0.5
AGAIN_S = 3.0
NOT_READY_S = 30.0
"""Until a host is examined again: without a result, after a result, and once Kubernetes has noticed its loss."""
REQUEST_TIMEOUT_S = 3.0
AT_ONCE = 16
MIN_WITNESSES = 2
MAX_VANISHED = 10


def blocker(hosts: int, answering: int, vanished: int) -> str:
    """Return why the silence of hosts is more likely a fault of the network, or of the coordinator's host, or ""."""
    if 2 * answering <= hosts:
        return f"only {answering} of {hosts} hosts answer the coordinator"
    return f"{vanished} hosts have vanished at once" if vanished > min(max(1, hosts // 10), MAX_VANISHED) else ""


def is_agreed(testimony: witnesses.Testimony) -> bool:
    """Return whether several witnesses find the host gone, and none finds it alive."""
    return (
        testimony.life != "alive"
        and sum(statement.life == "gone" for statement in testimony.statements) >= MIN_WITNESSES
    )


class DeadHosts(Controller):
    """While all hosts answer, this sends no request. Each examination collects new evidence."""

    name = "dead-hosts"
    interval_s = POLL_S

    def __init__(self, coordinator: Coordinator, runner: Runner) -> None:
        super().__init__(coordinator, runner)
        self._due: dict[str, float] = {}  # silent host → when to examine it, in monotonic seconds
        self._vanished: set[str] = set()  # silent hosts that show no sign of life, and that Services still use
        self._dead: dict[str, object] = {}  # silent host that was found dead → the last renewal of its lease

    async def check(self) -> None:
        hosts = self._watched()
        now = self._coordinator.monotonic()
        for host in sorted(self._silent(hosts), key=lambda each: self._due[each.name]):
            if self._due[host.name] <= now and len(self.tasks) < AT_ONCE:
                self.start(host.name, partial(self._follow_up, host))
        self.keep_only(self._due)
        self.interval_s = max(POLL_S, POLL_S_PER_HOST * len(hosts)) if hosts else IDLE_S

    def _watched(self) -> list[HostRecord]:
        record = self._coordinator.records.cluster()
        if record is None or not record.bootstrapped or record.unconfirmed or not record.cluster.dead_host_seconds:
            return []
        hosts = self._coordinator.hosts.members()
        return hosts if len(hosts) > MIN_WITNESSES else []

    def _silent(self, hosts: list[HostRecord]) -> list[HostRecord]:
        """Return the hosts that do not answer, and forget all others."""
        sessions = self._coordinator.sessions
        silent = [host for host in hosts if not sessions.answers(host.name)]
        silent = [each for each in silent if sessions.session(each.name).connections or sessions.is_overdue(each.name)]
        self._due = {each.name: self._due.get(each.name, -inf) for each in silent}
        self._vanished &= self._due.keys()
        self._dead = {name: each for name, each in self._dead.items() if name in self._due}
        return silent

    async def _follow_up(self, host: HostRecord) -> None:
        pause = NOT_READY_S  # after a bug
        try:
            pause = await self.examine(host)
        except KubefortError as error:
            LOG.info("cannot examine a silent host", host=host.name, error=error.message)
            pause = RETRY_S
        finally:
            if pause > RETRY_S:
                self._vanished.discard(host.name)
            if host.name in self._due:
                self._due[host.name] = self._coordinator.monotonic() + pause

    async def examine(self, host: HostRecord) -> float:
        """Act if the host is dead. Return the seconds until it is examined again. Raises KubefortError."""
        coordinator = self._coordinator
        name = host.name
        if not coordinator.sessions.session(name).connections and await is_reachable(host.address):
            self._dead.pop(name, None)
            return AGAIN_S
        self._vanished |= {name} - self._dead.keys()
        api = self._api()
        cluster = coordinator.records.require_cluster().cluster
        (is_ready, _), renewed = await asyncio.gather(api.node_ready(name), _renewal(api, name))
        if not is_ready or self._dead.get(name, renewed) != renewed:  # then its kubelet has proved the witnesses wrong
            return NOT_READY_S
        if self._blocker():
            return RETRY_S
        testimony = await witnesses.probe(coordinator, host, cluster.dead_host_seconds)
        if testimony.life == "alive":
            self._dead.pop(name, None)
            return AGAIN_S
        if not is_agreed(testimony):
            return RETRY_S
        gone = {*self._vanished, *self._dead}
        now, pods = await asyncio.gather(_renewal(api, name), endpoints.removable_on(api, name, gone))
        if now != renewed or coordinator.sessions.answers(name):
            return AGAIN_S
        if self._blocker() or not self._watched():
            return RETRY_S
        self._dead[name] = renewed
        if marked := await endpoints.remove(api, pods, f"the kernel of {name} does not answer other hosts"):
            names = format_names(sorted(map(drain.full_name, marked)))
            message = f"{name} does not answer ({testimony}), so Services no longer use these pods: {names}"
            coordinator.events.record(name, "EndpointsRemoved", message, warning=True)
        return AGAIN_S  # a pod that had to stay may have a replacement then

    def _blocker(self) -> str:
        hosts = self._coordinator.hosts.members()
        sessions = self._coordinator.sessions
        return blocker(len(hosts), sum(sessions.answers(host.name) for host in hosts), len(self._vanished))

    def _api(self) -> KubernetesClient:
        """Return a client that does not wait for a dead API server."""
        coordinator = self._coordinator
        planes = (plane.name for plane in coordinator.hosts.control_planes())
        api = coordinator.kubernetes(*filter(coordinator.sessions.answers, planes))
        api.timeout = REQUEST_TIMEOUT_S
        return api


async def _renewal(api: KubernetesClient, name: str) -> object:
    lease = await api.get("Lease", name, "kube-node-lease", "coordination.k8s.io/v1")
    return (lease or {}).get("spec", {}).get("renewTime")
