"""The fence operation: make sure that a host is off, and only then let Kubernetes start its pods elsewhere.

    power off ─▶ confirm ─▶ taint ─▶ delete the pods, wait for the volumes ─▶ (power on)

A host can return at any time, so the taint and each deletion follow a confirmation of their own. For the taint's
removal, see `returned_hosts`.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import ClassVar

from kubefort.errors import InvalidInput, Refused, Unavailable
from kubefort.model.operations.power_record import Fence, FenceArguments
from msgspec.structs import replace

from kubefort_coordinator.core.clients.kubernetes import out_of_service
from kubefort_coordinator.core.context import Coordinator
from kubefort_coordinator.core.engine.operation import Admission, OperationType, Preview, Resumption
from kubefort_coordinator.core.engine.phase import DONE, Done, Outcome, Phase, Wait
from kubefort_coordinator.core.util.fan_out import fan_out
from kubefort_coordinator.features.nodes import drain
from kubefort_coordinator.features.power import guards, operation
from kubefort_coordinator.features.power.operation import POLL_INTERVAL_S, ConfirmOff, PowerOff, PowerOn, PowerPhase
from kubefort_coordinator.features.power.switch import last_reading

CONFIRMATION_VALID_S = 900.0
"""For how long an operator's --confirm-off counts."""


async def _require_off(coordinator: Coordinator, name: str, confirmed_at: float) -> None:
    """Raise Refused unless the host is off now, or Unavailable if its BMC is silent. See not_off for `confirmed_at`."""
    host = coordinator.records.require_host(name)
    why = await guards.not_off(coordinator, host, confirmed_at)
    reading = last_reading(coordinator, host)
    if why and not confirmed_at and reading and reading.failure in ("unreachable", "timeout", "bad-answer"):
        raise Unavailable(f"the BMC to confirm again that {name} is off ({reading.message})")
    if confirmed_at and abs(coordinator.clock() - confirmed_at) > CONFIRMATION_VALID_S:
        why = why or f"--confirm-off was given more than {CONFIRMATION_VALID_S / 60:.0f} minutes ago"
    if why:
        raise Refused(
            f"cannot fence {name}: it may be running, because {why}",
            f"switch {name} off, and run the command again" if confirmed_at else f"run `kfctl node fence {name}`",
        )


@dataclass(frozen=True)
class AfterOff(PowerPhase):
    """A phase that is safe only while the host is off. With `by_operator`, no BMC needs to confirm that."""

    by_operator: bool = False

    async def require_off(self, coordinator: Coordinator) -> None:
        confirmed_at = self.operation(coordinator).state.created if self.by_operator else 0.0
        await _require_off(coordinator, self.host, confirmed_at)


@dataclass(frozen=True)
class TaintNode(AfterOff):
    """Set the out-of-service taint. On an operator's word, wait until Kubernetes has lost the kubelet too."""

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
            return Wait(f"Kubernetes to lose contact with the kubelet on {self.host}", 2.0)
        by = self.operation(coordinator).state.requested_by
        now = coordinator.clock()
        changes = {"off_by": by} if not self.unattended else {"held_off": True} if self.holds_off else {}
        operation.save(
            coordinator, self.host, fence=Fence(by, now, out_of_service.boot_id(node)), off_at=now, **changes
        )
        await out_of_service.set_taint(kubernetes, node, present=True)
        coordinator.events.record(self.host, "Fenced", f"{self.host} is off and was fenced by {by}", warning=True)
        if (taint := out_of_service.taint_of(node)) and not out_of_service.is_own(taint):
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
        fence = coordinator.records.require_host(self.host).power.fence
        taint = out_of_service.taint_of(await kubernetes.get("Node", self.host) or {})
        if taint is None or fence is None:
            raise Refused(f"node {self.host} has lost its out-of-service taint", f"run `kfctl node fence {self.host}`")
        going, _ = await out_of_service.pods(kubernetes, self.host, taint)
        if going:
            await self.require_off(coordinator)
            pods = {pod["metadata"]["uid"]: pod["metadata"] for pod in going}

            async def delete(uid: str) -> None:  # by UID, because the replacement of a StatefulSet's pod has its name
                await kubernetes.delete_exactly("Pod", pods[uid]["name"], pods[uid]["namespace"], "v1", uid, force=True)

            for error in (await fan_out(pods, delete, timeout=None, at_once=8)).failures.values():
                raise error
        if left := await guards.left_on_node(coordinator, self.host):
            return Wait(f"{left} to be deleted", POLL_INTERVAL_S)
        operation.save(coordinator, self.host, fence=replace(fence, pods_gone=True))
        return DONE


def phases(arguments: FenceArguments, coordinator: Coordinator) -> tuple[Phase, ...]:
    host = arguments.host
    unattended = arguments.unattended
    confirmed = arguments.confirm_off
    common = host, arguments.force, unattended
    return (
        *(() if confirmed else (PowerOff(*common, stays_off=not unattended), ConfirmOff(*common))),
        TaintNode(*common, by_operator=confirmed, holds_off=not arguments.power_on),
        RemovePods(*common, by_operator=confirmed),
        *((PowerOn(*common),) if arguments.power_on else ()),
    )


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
    check(arguments, coordinator)
    host = coordinator.records.require_host(arguments.host)
    if arguments.confirm_off:
        await _require_off(coordinator, host.name, coordinator.clock())
    elif not await operation.require_may_cut(coordinator, host, arguments.force):
        return False
    fence = host.power.fence
    if not (fence and fence.pods_gone and host.power.off_by and operation.is_settled(coordinator, host.name)):
        return False
    return out_of_service.taint_of(await coordinator.kubernetes().get("Node", host.name) or {}) is not None


OPERATION_TYPE: OperationType[FenceArguments] = OperationType(
    name=guards.FENCE,
    arguments=FenceArguments,
    title=lambda arguments: f"Fence {arguments.host}",
    phases=phases,
    hosts=lambda arguments: (arguments.host,),
    needs=guards.NEEDS,
    admission=Admission(is_satisfied_live=live_check, check=check),
    preview=Preview(
        warnings=lambda arguments, coordinator: tuple(
            guards.warnings(coordinator, coordinator.records.require_host(arguments.host))
        )
    ),
    resumption=Resumption(by_same_request=lambda stopped, coordinator: False, risk=operation.resume_risk),
)
