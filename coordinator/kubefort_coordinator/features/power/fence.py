"""The fence operation: make sure that a host is off, and only then let Kubernetes start its pods elsewhere.

    power off ─▶ confirm ─▶ taint ─▶ delete the pods, wait for the volumes ─▶ (power on)

A host can return at any time, so the taint and each deletion follow a confirmation of their own. For the taint's
removal, see `returned_hosts`.
"""

from collections.abc import Iterable
from dataclasses import dataclass
from typing import ClassVar

from kubefort.errors import InvalidInput, Refused, Unavailable
from kubefort.model.document import Object
from kubefort.model.operations.power_record import Fence, FenceArguments
from msgspec.structs import replace

from kubefort_coordinator.core.clients.kubernetes.client import KubernetesClient
from kubefort_coordinator.core.context import Coordinator
from kubefort_coordinator.core.engine.operation import Admission, OperationType, Preview, Resumption
from kubefort_coordinator.core.engine.phase import DONE, Done, Outcome, Phase, Wait
from kubefort_coordinator.core.util.fan_out import fan_out
from kubefort_coordinator.features.power import guards, operation
from kubefort_coordinator.features.power.operation import POLL_INTERVAL_S, ConfirmOff, PowerOff, PowerOn, PowerPhase
from kubefort_coordinator.features.power.records import POWER_RECORD
from kubefort_coordinator.features.power.switch import last_reading
from kubefort_coordinator.lifecycle.nodes import drain
from kubefort_coordinator.lifecycle.workloads import out_of_service

CONFIRMATION_VALID_S = 900.0
"""For how long an operator's --confirm-off counts."""
DELETIONS_AT_ONCE = 8
KUBELET_POLL_INTERVAL_S = 2.0


async def _require_off(coordinator: Coordinator, name: str, confirmed_at: float | None) -> None:
    """Raise Refused unless the host is off now, or Unavailable if its BMC is silent.

    `confirmed_at` is when an operator confirmed that the host is off, or None if its BMC must confirm that.
    """
    host = coordinator.records.require_host(name)
    doubt = await guards.not_off(coordinator, host, confirmed_at)
    if confirmed_at is None:
        reading = last_reading(coordinator, host)
        if doubt and reading and reading.failure in ("unreachable", "timeout", "bad-answer"):
            # The operation tries again, and shows this message after "waiting for".
            raise Unavailable(f"the BMC to confirm again that {name} is off ({reading.message})")
        hint = f"run `kfctl node fence {name}`"
    else:
        has_expired = abs(coordinator.clock() - confirmed_at) > CONFIRMATION_VALID_S
        if has_expired and not doubt:
            doubt = f"--confirm-off was given more than {CONFIRMATION_VALID_S / 60:.0f} minutes ago"
        hint = f"switch {name} off, and run the command again"
    if doubt:
        raise Refused(f"cannot fence {name}: it may be running, because {doubt}", hint)


@dataclass(frozen=True)
class AfterOff(PowerPhase):
    """A phase that is safe only while the host is off. With `by_operator`, no BMC needs to confirm that."""

    by_operator: bool = False

    async def require_off(self, coordinator: Coordinator) -> None:
        confirmed_at = self.operation(coordinator).state.created if self.by_operator else None
        await _require_off(coordinator, self.host, confirmed_at)


@dataclass(frozen=True)
class TaintNode(AfterOff):
    """Set the out-of-service taint. On an operator's word, wait until Kubernetes has lost the kubelet too.

    Attributes:
        holds_off: After an unattended fence, only an operator may power the host on.
    """

    holds_off: bool = False
    name: ClassVar[str] = "taint-out-of-service"
    deadline: ClassVar[float] = 300.0

    @property
    def title(self) -> str:
        return f"Mark node {self.host} as out of service"

    async def run(self, coordinator: Coordinator) -> Outcome:
        kubernetes = coordinator.kubernetes()
        node = await kubernetes.get("Node", self.host)
        if node is None:
            raise Refused(f"node {self.host} not found", "run `kubectl get nodes` to list the nodes")
        await self.require_off(coordinator)
        if self.by_operator and not out_of_service.is_silent(node):
            return Wait(f"Kubernetes to lose contact with the kubelet on {self.host}", KUBELET_POLL_INTERVAL_S)

        requester = self.operation(coordinator).state.requested_by
        now = coordinator.clock()
        changes: dict[str, object] = {"fence": Fence(requester, now, out_of_service.boot_id(node)), "off_at": now}
        if not self.unattended:
            changes["off_by"] = requester
        elif self.holds_off:
            changes["held_off"] = True
        operation.save(coordinator, self.host, **changes)
        await out_of_service.set_taint(kubernetes, node, present=True)
        message = f"{self.host} is off and was fenced by {requester}"
        coordinator.events.record(self.host, "Fenced", message, warning=True)

        earlier_taint = out_of_service.taint_of(node)
        if earlier_taint and not out_of_service.is_own(earlier_taint):
            return Done(f"{self.host} already had an out-of-service taint; remove it yourself when the host is back")
        return DONE


@dataclass(frozen=True)
class RemovePods(AfterOff):
    """Delete the pods that do not tolerate the taint, and wait until their volumes are detached.

    Kubernetes would delete them too, but only once the node is not Ready, and then only every 20 seconds.
    """

    name: ClassVar[str] = "remove-pods"
    deadline: ClassVar[float] = 600.0
    timeout_hint: ClassVar[str] = "run `kubectl get volumeattachments`, check the CSI driver, and fence the host again"

    @property
    def title(self) -> str:
        return f"Delete the pods on {self.host} and wait for their volumes to detach"

    async def run(self, coordinator: Coordinator) -> Outcome:
        kubernetes = coordinator.kubernetes()
        fence = POWER_RECORD.of(coordinator.records.require_host(self.host)).fence
        taint = out_of_service.taint_of(await kubernetes.get("Node", self.host) or {})
        if taint is None or fence is None:
            raise Refused(f"node {self.host} has lost its out-of-service taint", f"run `kfctl node fence {self.host}`")
        pods, _ = await out_of_service.pods(kubernetes, self.host, taint)
        if pods:
            await self.require_off(coordinator)
            await _force_delete(kubernetes, pods)
        if leftover := await guards.left_on_node(coordinator, self.host):
            return Wait(f"{leftover} to be deleted", POLL_INTERVAL_S)
        operation.save(coordinator, self.host, fence=replace(fence, pods_gone=True))
        return DONE


async def _force_delete(kubernetes: KubernetesClient, pods: Iterable[Object]) -> None:
    """Delete the pods without a grace period. Try all of them, and then raise the first error."""
    metadata_by_uid = {pod["metadata"]["uid"]: pod["metadata"] for pod in pods}

    async def delete(uid: str) -> None:
        # Delete by UID, because the replacement of a StatefulSet's pod has the same name.
        metadata = metadata_by_uid[uid]
        await kubernetes.delete_exactly("Pod", metadata["name"], metadata["namespace"], "v1", uid, force=True)

    results = await fan_out(metadata_by_uid, delete, timeout=None, at_once=DELETIONS_AT_ONCE)
    errors = list(results.failures.values())
    if errors:
        raise errors[0]


def phases(arguments: FenceArguments, coordinator: Coordinator) -> tuple[Phase, ...]:
    host = arguments.host
    force = arguments.force
    unattended = arguments.unattended
    by_operator = arguments.confirm_off

    planned: list[Phase] = []
    if not by_operator:
        planned.append(PowerOff(host, force, unattended, stays_off=not unattended))
        planned.append(ConfirmOff(host, force, unattended))
    planned.append(TaintNode(host, force, unattended, by_operator=by_operator, holds_off=not arguments.power_on))
    planned.append(RemovePods(host, force, unattended, by_operator=by_operator))
    if arguments.power_on:
        planned.append(PowerOn(host, force, unattended))
    return tuple(planned)


def check(arguments: FenceArguments, coordinator: Coordinator) -> None:
    """Raise Refused if the host has no node, runs this coordinator, or if nothing could confirm that it is off."""
    if arguments.unattended and (arguments.confirm_off or arguments.force):
        raise InvalidInput("an unattended fence cannot be confirmed or forced")
    drain.require_node(arguments.host, coordinator)
    host = coordinator.records.require_host(arguments.host)
    guards.require_other_host(coordinator, host)
    if host.bmc is None and not arguments.confirm_off:
        raise Refused(
            f"cannot power off {host.name}: it has no BMC",
            f"switch it off yourself, and then run `kfctl node fence {host.name} --confirm-off`",
        )


async def live_check(arguments: FenceArguments, coordinator: Coordinator) -> bool:
    """Raise Refused if the host cannot be fenced now. Return whether an operator has already fenced it completely."""
    check(arguments, coordinator)
    host = coordinator.records.require_host(arguments.host)
    if arguments.confirm_off:
        await _require_off(coordinator, host.name, confirmed_at=coordinator.clock())
    else:
        is_off = await operation.require_may_cut(coordinator, host, force=arguments.force)
        if not is_off:
            return False

    fence = POWER_RECORD.of(host).fence
    is_fenced_by_operator = fence is not None and fence.pods_gone and bool(POWER_RECORD.of(host).off_by)
    if not is_fenced_by_operator or not operation.is_settled(coordinator, host.name):
        return False
    node = await coordinator.kubernetes().get("Node", host.name) or {}
    return out_of_service.taint_of(node) is not None


def warnings(arguments: FenceArguments, coordinator: Coordinator) -> tuple[str, ...]:
    host = coordinator.records.require_host(arguments.host)
    return tuple(guards.warnings(coordinator, host))


OPERATION_TYPE: OperationType[FenceArguments] = OperationType(
    name=guards.FENCE,
    arguments=FenceArguments,
    title=lambda arguments: f"Fence {arguments.host}",
    phases=phases,
    hosts=lambda arguments: (arguments.host,),
    needs=guards.NEEDS,
    admission=Admission(is_satisfied_live=live_check, check=check),
    preview=Preview(warnings=warnings),
    resumption=Resumption(by_same_request=lambda stopped, coordinator: False, risk=operation.resume_risk),
)
