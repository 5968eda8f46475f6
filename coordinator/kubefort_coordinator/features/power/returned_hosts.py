"""Notice that a host which was switched off or fenced runs again, and remove its out-of-service taint."""

from functools import partial

from kubefort.errors import KubefortError
from kubefort.model.operations.power_record import Fence
from kubefort.system.retry import within
from msgspec.structs import replace

from kubefort_coordinator.core.clients.kubernetes.client import KubernetesClient, readiness
from kubefort_coordinator.core.context import Coordinator
from kubefort_coordinator.core.engine.controller import Controller
from kubefort_coordinator.core.engine.runner import Runner
from kubefort_coordinator.core.state.records.documents import HostRecord
from kubefort_coordinator.features.power.guards import has_reported, operation_on
from kubefort_coordinator.features.power.records import POWER_RECORD
from kubefort_coordinator.lifecycle.workloads import out_of_service

KUBELET_TIMEOUT_S = 5.0
UNVERIFIED_S = 120.0
"""How long a node must be Ready in its old boot if its kubelet does not list the running pods."""


def _is_off_or_fenced(host: HostRecord | None) -> bool:
    return host is not None and bool(POWER_RECORD.of(host).off_at or POWER_RECORD.of(host).fence)


async def check(coordinator: Coordinator, name: str) -> None:
    """If a host runs again, record that it is on, and lift its fence. Raises KubefortError if the API does not respond.

    Does nothing while an operation is switching the host.
    """
    record = POWER_RECORD.of(coordinator.records.require_host(name))
    if operation_on(coordinator, name) or coordinator.records.is_unconfirmed():
        return
    # The host must be connected too, because the times alone mislead if the clock is set back.
    is_connected = coordinator.sessions.session(name).connections > 0
    if record.off_at and is_connected and has_reported(coordinator, name, record.off_at):
        coordinator.publisher.update_part(name, POWER_RECORD, replace(record, off_at=0.0, off_by="", held_off=False))
    if record.fence is not None:
        await _lift_fence_if_back(coordinator, name, record.fence)


async def _lift_fence_if_back(coordinator: Coordinator, name: str, fence: Fence) -> None:
    """Remove the out-of-service taint once the kubelet is back, and runs none of the pods that the fence deleted.

    Any of these shows that it runs none:

    - the fence had deleted all pods, and the host has booted since the fence;
    - the kubelet lists its pods, and none of the deleted ones is among them;
    - the kubelet gives no usable list, but the node has been Ready for UNVERIFIED_S and its agent has reported.
    """
    kubernetes = coordinator.kubernetes()
    node = await kubernetes.get("Node", name)
    is_ready = False
    if node is not None:
        is_ready, _ = readiness(node)
    # A node also stays Ready for 50 s after a power cut, so the duration matters.
    ready_s = coordinator.timers.elapsed("returned", name, active=is_ready)
    # The kubelet only needs to report. To be Ready, the node may need a pod that the taint keeps away.
    if node is None or out_of_service.is_silent(node):
        return

    has_booted_without_pods = fence.pods_gone and out_of_service.boot_id(node) != fence.boot_id
    if not has_booted_without_pods:
        # A host that was only frozen still has its containers.
        runs_deleted_pods = await _runs_deleted_pods(kubernetes, name)
        if runs_deleted_pods:
            return
        has_been_back_long_enough = ready_s >= UNVERIFIED_S and has_reported(coordinator, name, fence.at)
        has_no_pod_list = runs_deleted_pods is None
        if has_no_pod_list and not has_been_back_long_enough:
            return

    # Another fence may have begun during the requests above.
    if operation_on(coordinator, name) or POWER_RECORD.of(coordinator.records.require_host(name)).fence != fence:
        return
    await out_of_service.set_taint(kubernetes, node, present=False)
    record = POWER_RECORD.of(coordinator.records.require_host(name))
    if record.fence == fence:
        coordinator.publisher.update_part(name, POWER_RECORD, replace(record, fence=None))
        coordinator.timers.reset("returned", name)
        coordinator.events.record(name, "Unfenced", f"{name} is back, and is no longer fenced")


async def _runs_deleted_pods(kubernetes: KubernetesClient, name: str) -> bool | None:
    """Return whether the kubelet still runs pods that were deleted, or None if it gives no usable answer."""
    try:
        return await within(KUBELET_TIMEOUT_S, out_of_service.runs_deleted_pods(kubernetes, name))
    except KubefortError, TimeoutError, RecursionError:
        # The host writes the answer, so it can even be nested too deeply to parse.
        return None


class ReturnedHosts(Controller):
    """Checks the hosts that are switched off or fenced, and sleeps while there are none."""

    name = "returned-hosts"
    interval_s = 2.0

    def __init__(self, coordinator: Coordinator, runner: Runner) -> None:
        super().__init__(coordinator, runner)
        self._names = {host.name for host in coordinator.records.hosts() if _is_off_or_fenced(host)}

    def record_changed(self, kind: str, name: str) -> None:
        if kind == "host" and name not in self._names and _is_off_or_fenced(self._coordinator.records.host(name)):
            self._names.add(name)
            self.due.set()

    async def check(self) -> None:
        self._names = {name for name in self._names if _is_off_or_fenced(self._coordinator.records.host(name))}
        self.keep_only(self._names)
        for name in sorted(self._names):
            self.start(name, partial(check, self._coordinator, name))

    async def idle(self) -> None:
        if not self._names:
            await self.due.wait()

    def forget(self) -> None:
        for name in self._names:
            self._coordinator.timers.reset("returned", name)
