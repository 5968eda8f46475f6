"""Notice that a host which was switched off or fenced runs again, and remove its out-of-service taint."""

from __future__ import annotations

import contextlib
from functools import partial

from kubefort.errors import KubefortError
from kubefort.system.retry import within
from msgspec.structs import replace

from kubefort_coordinator.core.clients.kubernetes import out_of_service
from kubefort_coordinator.core.clients.kubernetes.client import readiness
from kubefort_coordinator.core.context import Coordinator
from kubefort_coordinator.core.engine.controller import Controller
from kubefort_coordinator.core.engine.runner import Runner
from kubefort_coordinator.core.state.records.documents import HostRecord
from kubefort_coordinator.features.power.guards import has_reported, operation_on

KUBELET_TIMEOUT_S = 5.0
UNVERIFIED_S = 120.0
"""How long a node must be Ready in its old boot if its kubelet does not list the running pods."""


def _is_marked(host: HostRecord | None) -> bool:
    return host is not None and bool(host.power.off_at or host.power.fence)


async def check(coordinator: Coordinator, name: str) -> None:
    """Update one host, unless an operation is switching it. Raises KubefortError if the API does not respond."""
    host = coordinator.records.require_host(name)
    if operation_on(coordinator, name) or coordinator.records.is_unconfirmed():
        return
    record = host.power
    is_connected = coordinator.sessions.session(name).connections  # the times alone mislead if the clock is set back
    if record.off_at and is_connected and has_reported(coordinator, name, record.off_at):
        record = replace(record, off_at=0.0, off_by="", held_off=False)
        coordinator.publisher.update_host(name, power=record)
    if record.fence is None:
        return
    kubernetes = coordinator.kubernetes()
    node = await kubernetes.get("Node", name)
    is_ready = node is not None and readiness(node)[0]  # which it also is for 50 s after a power cut
    ready_s = coordinator.timers.elapsed("returned", name, active=is_ready)
    if node is None or out_of_service.is_silent(node):  # to be Ready, it may need a pod that the taint keeps away
        return
    if not record.fence.pods_gone or out_of_service.boot_id(node) == record.fence.boot_id:
        runs_old = None  # a host that was only frozen still has its containers
        with contextlib.suppress(KubefortError, TimeoutError, RecursionError):  # the host writes the answer
            runs_old = await within(KUBELET_TIMEOUT_S, out_of_service.runs_deleted_pods(kubernetes, name))
        waited = ready_s >= UNVERIFIED_S and has_reported(coordinator, name, record.fence.at)
        if runs_old or (runs_old is None and not waited):
            return
    if operation_on(coordinator, name) or coordinator.records.require_host(name).power.fence != record.fence:
        return
    await out_of_service.set_taint(kubernetes, node, present=False)
    if (current := coordinator.records.require_host(name).power).fence == record.fence:
        coordinator.publisher.update_host(name, power=replace(current, fence=None))
        coordinator.timers.reset("returned", name)
        coordinator.events.record(name, "Unfenced", f"{name} is back, and is no longer fenced")


class ReturnedHosts(Controller):
    """Checks the hosts that are switched off or fenced, and sleeps while there are none."""

    name = "returned-hosts"
    interval_s = 2.0

    def __init__(self, coordinator: Coordinator, runner: Runner) -> None:
        super().__init__(coordinator, runner)
        self._names = {host.name for host in coordinator.records.hosts() if _is_marked(host)}

    def record_changed(self, kind: str, name: str) -> None:
        if kind == "host" and name not in self._names and _is_marked(self._coordinator.records.host(name)):
            self._names.add(name)
            self.due.set()

    async def check(self) -> None:
        self._names = {name for name in self._names if _is_marked(self._coordinator.records.host(name))}
        self.keep_only(self._names)
        for name in sorted(self._names):
            self.start(name, partial(check, self._coordinator, name))

    async def idle(self) -> None:
        if not self._names:
            await self.due.wait()

    def forget(self) -> None:
        for name in self._names:
            self._coordinator.timers.reset("returned", name)
