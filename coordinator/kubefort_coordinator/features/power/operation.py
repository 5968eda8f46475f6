"""The operation that powers a host on or off, or cycles its power. A cycle is: off, confirm, on."""

from __future__ import annotations

from dataclasses import dataclass
from typing import ClassVar

from kubefort.errors import Refused, Unavailable
from kubefort.model.operations.power_record import PowerArguments, PowerRecord
from msgspec.structs import replace

from kubefort_coordinator.core.context import Coordinator
from kubefort_coordinator.core.engine.operation import Admission, OperationType, Preview, Resumption, Risk
from kubefort_coordinator.core.engine.phase import DONE, Outcome, Phase, Wait
from kubefort_coordinator.core.state.records.documents import HostRecord, OperationRecord
from kubefort_coordinator.features.power import evidence, guards, switch
from kubefort_coordinator.features.power.memory import PowerMemory

POLL_INTERVAL_S = 1.0


def save(coordinator: Coordinator, name: str, **changes: object) -> None:
    """Set fields of the host's current PowerRecord."""
    coordinator.publisher.update_host(name, power=replace(coordinator.records.require_host(name).power, **changes))


@dataclass(frozen=True)
class PowerPhase(Phase):
    """A phase of `node-power` or `node-fence`. For the attributes, see PowerArguments."""

    force: bool = False
    unattended: bool = False
    deadline: ClassVar[float] = 120.0

    def operation(self, coordinator: Coordinator) -> OperationRecord:
        record = guards.operation_on(coordinator, self.host)
        assert record is not None
        return record

    def has_cycled(self, coordinator: Coordinator) -> bool:
        """Return whether this is a cycle that has seen the host off, so that only "on" is left after a resume."""
        record = self.operation(coordinator)
        seen = coordinator.records.require_host(self.host).power.switched_by == record.state.id
        return seen and record.arguments.get("action") == "cycle"


@dataclass(frozen=True)
class PowerOff(PowerPhase):
    """Check the guards and cut the power. They are one phase, so that a resume never acts on an old check.

    Attributes:
        stays_off: An operator wants the host off, so nothing unattended may power it on.
    """

    stays_off: bool = False
    name: ClassVar[str] = "power-off"

    @property
    def title(self) -> str:
        return f"Power off {self.host}"

    async def run(self, coordinator: Coordinator) -> Outcome:
        if self.has_cycled(coordinator):
            return DONE
        host = coordinator.records.require_host(self.host)
        state = self.operation(coordinator).state
        guards.require_other_host(coordinator, host)
        if self.unattended:  # this includes the BMC's identity, and the quorum of the other members
            found = await evidence.require_gone(coordinator, self.host, cycle=state.kind == guards.POWER)
            held = {"held_off": True} if found.is_unexplained else {}  # otherwise `off_at` would explain it
            save(coordinator, self.host, off_at=coordinator.clock(), **held)
            if not found.is_off:
                await switch.switch(coordinator, host, on=False)
            return DONE
        is_off = (await guards.require_reading(coordinator, host, "off")).state == "off"
        health, responds = ({}, False) if is_off else await guards.etcd_health(coordinator, host)
        if not is_off and not self.force:
            guards.require_quorum_without(coordinator, host, health, responds)
        by = state.requested_by if self.stays_off else host.power.off_by
        save(coordinator, self.host, off_at=coordinator.clock(), off_by=by)
        if not is_off:
            await guards.transfer_leadership(coordinator, host, health)
            await switch.switch(coordinator, host, on=False)
        return DONE


@dataclass(frozen=True)
class ConfirmOff(PowerPhase):
    """Wait until the BMC reports that the host is off, and the host no longer responds."""

    name: ClassVar[str] = "confirm-off"
    deadline: ClassVar[float] = 60.0
    timeout_hint: ClassVar[str] = (
        "the host may still be running, so its pods were not moved; check its BMC with `kfctl node power status`"
    )

    @property
    def title(self) -> str:
        return f"Confirm that {self.host} is off"

    async def run(self, coordinator: Coordinator) -> Outcome:
        if self.has_cycled(coordinator):
            return DONE
        if why := await guards.not_off(coordinator, coordinator.records.require_host(self.host)):
            return Wait(f"{self.host} to be off ({why})", POLL_INTERVAL_S)
        state = self.operation(coordinator).state
        save(coordinator, self.host, off_at=coordinator.clock(), switched_by=state.id)
        coordinator.events.record(self.host, "PoweredOff", f"{self.host} is off, as requested by {state.requested_by}")
        return DONE


@dataclass(frozen=True)
class PowerOn(PowerPhase):
    """Power the host on, unless it could start pods that are being replaced. Does not wait for it to boot."""

    name: ClassVar[str] = "power-on"

    @property
    def title(self) -> str:
        return f"Power on {self.host}"

    async def run(self, coordinator: Coordinator) -> Outcome:
        host = coordinator.records.require_host(self.host)
        if not self.force:
            await _require_pods_gone(coordinator, host)
        if self.unattended and not coordinator.sessions.session(self.host).connections:
            evidence.require_allowed(coordinator, coordinator.records.require_host(self.host), "power on")
            save(coordinator, self.host, powered_on_at=coordinator.clock())  # first, so that a crash cannot lose it
        if absence := coordinator.memory(PowerMemory).absences.get(
            self.host
        ):  # unlike `on_at`, this holds if the clock is set forward
            absence.powered_at = coordinator.monotonic()
        before = await switch.switch(coordinator, host, on=True)
        if before.state != "on":
            save(coordinator, self.host, on_at=coordinator.clock())
            if (await switch.read(coordinator, host)).state != "on":
                return Wait(f"the BMC of {self.host} to report that it is on", POLL_INTERVAL_S)
        record = coordinator.records.require_host(self.host).power
        kept = record if self.unattended else PowerRecord(fence=record.fence, switched_by=record.switched_by)
        # A host that was running does not boot, so a failure right afterwards must not count as a slow boot.
        runs = coordinator.sessions.session(self.host).connections and not record.off_at
        on_at = record.on_at if runs else coordinator.clock()
        coordinator.publisher.update_host(self.host, power=replace(kept, off_at=0.0, on_at=on_at))
        by = self.operation(coordinator).state.requested_by
        coordinator.events.record(self.host, "PoweredOn", f"{self.host} is on, as requested by {by}")
        return DONE


async def _require_pods_gone(coordinator: Coordinator, host: HostRecord) -> None:
    if host.power.fence is None or host.power.fence.pods_gone:
        return
    try:
        left = await guards.left_on_node(coordinator, host.name)
        why = left and f"{left} is still on its node"
    except Unavailable as error:
        why = f"its pods cannot be listed: {error.message}"
    if why:
        raise guards.still_fencing(host.name, why)


def phases(arguments: PowerArguments, coordinator: Coordinator) -> tuple[Phase, ...]:
    common = arguments.host, arguments.force, arguments.unattended
    stays_off = arguments.action == "off" and not arguments.unattended
    off = (PowerOff(*common, stays_off), ConfirmOff(*common))
    on = (PowerOn(*common),)
    return {"off": off, "on": on, "cycle": (*off, *on)}[arguments.action]


def check(arguments: PowerArguments, coordinator: Coordinator) -> None:
    """Raise Refused if the host has no BMC, or would take this coordinator with it."""
    host = coordinator.records.require_host(arguments.host)
    if host.bmc is None:
        raise Refused(f"cannot switch the power of {host.name}: it has no BMC", switch.HINTS["no-bmc"])
    if arguments.action != "on":
        guards.require_other_host(coordinator, host)


async def require_may_cut(coordinator: Coordinator, host: HostRecord, force: bool) -> bool:
    """Raise Refused if PowerOff would. Return whether the host is off already."""
    is_off = (await guards.require_reading(coordinator, host, "off")).state == "off"
    if not is_off and not force:
        guards.require_quorum_without(coordinator, host, *await guards.etcd_health(coordinator, host))
    return is_off


def is_settled(coordinator: Coordinator, name: str) -> bool:
    """Return whether the host's last power operation needs no successor. A failed one is reported until it has one."""
    kinds = guards.POWER, guards.FENCE
    own = [
        operation.state
        for operation in coordinator.records.operations()
        if operation.state.kind in kinds and name in operation.hosts
    ]
    return not own or own[-1].status in ("succeeded", "aborted")


async def live_check(arguments: PowerArguments, coordinator: Coordinator) -> bool:
    check(arguments, coordinator)
    host = coordinator.records.require_host(arguments.host)
    if arguments.action != "off" and not arguments.force:
        await _require_pods_gone(coordinator, host)
    if arguments.action == "on":
        marked = host.power.off_at or host.power.held_off or host.power.powered_on_at
        unchanged = (await guards.require_reading(coordinator, host, "on")).state == "on" and not marked
    else:
        is_off = await require_may_cut(coordinator, host, arguments.force)
        unchanged = is_off and arguments.action == "off" and bool(host.power.off_by)
    return unchanged and is_settled(coordinator, host.name)


def warnings(arguments: PowerArguments, coordinator: Coordinator) -> tuple[str, ...]:
    host = coordinator.records.require_host(arguments.host)
    return () if arguments.action == "on" else tuple(guards.warnings(coordinator, host))


def resume_risk(stopped: OperationRecord, coordinator: Coordinator) -> Risk:
    """Refuse to cut the power on an operator's old request: the host may have been repaired since."""
    host = coordinator.records.host(stopped.hosts[0])
    arguments = stopped.arguments
    has_cycled = arguments.get("action") == "cycle" and host is not None and host.power.switched_by == stopped.state.id
    if has_cycled or arguments.get("action") == "on":
        return "none"
    cuts = any(phase.name == PowerOff.name for phase in stopped.state.phases)
    return "refused" if cuts and not arguments.get("unattended") else "destructive"  # those gather evidence again


OPERATION_TYPE: OperationType[PowerArguments] = OperationType(
    name=guards.POWER,
    arguments=PowerArguments,
    title=lambda arguments: f"Power {arguments.action} {arguments.host}",
    phases=phases,
    hosts=lambda arguments: (arguments.host,),
    needs=guards.NEEDS,
    admission=Admission(is_satisfied_live=live_check, check=check),
    preview=Preview(warnings=warnings),
    resumption=Resumption(by_same_request=lambda stopped, coordinator: False, risk=resume_risk),
)
