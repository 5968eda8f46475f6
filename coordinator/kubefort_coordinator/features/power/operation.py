"""The operation that powers a host on or off, or cycles its power. A cycle is: off, confirm, on."""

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
from kubefort_coordinator.features.power.records import POWER_RECORD
from kubefort_coordinator.lifecycle.backups.records import LEFT_OUT

POLL_INTERVAL_S = 1.0


def save(coordinator: Coordinator, name: str, **changes: object) -> None:
    """Set fields of the host's current PowerRecord."""
    coordinator.publisher.update_part(
        name, POWER_RECORD, replace(POWER_RECORD.of(coordinator.records.require_host(name)), **changes)
    )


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
        has_seen_it_off = POWER_RECORD.of(coordinator.records.require_host(self.host)).switched_by == record.state.id
        return has_seen_it_off and record.arguments.get("action") == "cycle"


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
        if self.unattended:
            await self._cut_unattended(coordinator, host, is_cycle=state.kind == guards.POWER)
        else:
            await self._cut_for_operator(coordinator, host, state.requested_by)
        return DONE

    async def _cut_unattended(self, coordinator: Coordinator, host: HostRecord, *, is_cycle: bool) -> None:
        """Cut the power if the evidence still holds. That includes the BMC's identity, and the quorum of etcd."""
        facts = await evidence.require_gone(coordinator, self.host, cycle=is_cycle)
        if facts.is_unexplained:
            # A person may have switched the host off. `off_at` alone would make it look as if Kubefort had.
            save(coordinator, self.host, off_at=coordinator.clock(), held_off=True)
        else:
            save(coordinator, self.host, off_at=coordinator.clock())
        if not facts.is_off:
            await switch.switch(coordinator, host, on=False)

    async def _cut_for_operator(self, coordinator: Coordinator, host: HostRecord, requester: str) -> None:
        """Cut the power, unless etcd would lose its quorum and `force` is not set."""
        reading = await guards.require_reading(coordinator, host, "off")
        off_by = requester if self.stays_off else POWER_RECORD.of(host).off_by
        if reading.state == "off":
            save(coordinator, self.host, off_at=coordinator.clock(), off_by=off_by)
            return

        etcd = await guards.etcd_health(coordinator, host)
        if not self.force:
            guards.require_quorum_without(coordinator, host, etcd)
        # Store this before the next await, so that a concurrent check of the quorum counts this member as lost.
        save(coordinator, self.host, off_at=coordinator.clock(), off_by=off_by)
        await guards.transfer_leadership(coordinator, host, etcd.members)
        await switch.switch(coordinator, host, on=False)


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
        if doubt := await guards.not_off(coordinator, coordinator.records.require_host(self.host)):
            return Wait(f"{self.host} to be off ({doubt})", POLL_INTERVAL_S)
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
            # Store the attempt before switching, so that a crash cannot lose it.
            save(coordinator, self.host, powered_on_at=coordinator.clock())
        absence = coordinator.memory(PowerMemory).absences.get(self.host)
        if absence is not None:
            # Unlike `on_at`, this time holds if the clock is set forward.
            absence.powered_at = coordinator.monotonic()

        reading_before = await switch.switch(coordinator, host, on=True)
        if reading_before.state != "on":
            save(coordinator, self.host, on_at=coordinator.clock())
            reading_after = await switch.read(coordinator, host)
            if reading_after.state != "on":
                return Wait(f"the BMC of {self.host} to report that it is on", POLL_INTERVAL_S)

        self._record_power_on(coordinator)
        requester = self.operation(coordinator).state.requested_by
        coordinator.events.record(self.host, "PoweredOn", f"{self.host} is on, as requested by {requester}")
        return DONE

    def _record_power_on(self, coordinator: Coordinator) -> None:
        """Store that the host is on. An operator's request also clears what would limit unattended power-ons."""
        record = POWER_RECORD.of(coordinator.records.require_host(self.host))
        # A host that was running does not boot, so a failure right afterwards must not count as a slow boot.
        was_running = coordinator.sessions.session(self.host).connections > 0 and not record.off_at
        on_at = record.on_at if was_running else coordinator.clock()
        if self.unattended:
            record = replace(record, off_at=0.0, on_at=on_at)
        else:
            record = PowerRecord(fence=record.fence, switched_by=record.switched_by, on_at=on_at)
            coordinator.publisher.update_part(self.host, LEFT_OUT, None)
        coordinator.publisher.update_part(self.host, POWER_RECORD, record)


async def _require_pods_gone(coordinator: Coordinator, host: HostRecord) -> None:
    """Raise Refused if the host is fenced, and its node may still have old pods or volumes."""
    fence = POWER_RECORD.of(host).fence
    if fence is None or fence.pods_gone:
        return
    try:
        leftover = await guards.left_on_node(coordinator, host.name)
    except Unavailable as error:
        raise guards.still_fencing(host.name, f"its pods cannot be listed: {error.message}") from None
    if leftover:
        raise guards.still_fencing(host.name, f"{leftover} is still on its node")


def phases(arguments: PowerArguments, coordinator: Coordinator) -> tuple[Phase, ...]:
    host = arguments.host
    force = arguments.force
    unattended = arguments.unattended

    planned: list[Phase] = []
    if arguments.action in ("off", "cycle"):
        stays_off = arguments.action == "off" and not unattended
        planned.append(PowerOff(host, force, unattended, stays_off=stays_off))
        planned.append(ConfirmOff(host, force, unattended))
    if arguments.action in ("on", "cycle"):
        planned.append(PowerOn(host, force, unattended))
    return tuple(planned)


def check(arguments: PowerArguments, coordinator: Coordinator) -> None:
    """Raise Refused if the host has no BMC, or would take this coordinator with it."""
    host = coordinator.records.require_host(arguments.host)
    if host.bmc is None:
        raise Refused(f"cannot switch the power of {host.name}: it has no BMC", switch.HINTS["no-bmc"])
    if arguments.action != "on":
        guards.require_other_host(coordinator, host)


async def require_may_cut(coordinator: Coordinator, host: HostRecord, *, force: bool) -> bool:
    """Raise Refused if PowerOff would. Return whether the host is off already."""
    reading = await guards.require_reading(coordinator, host, "off")
    is_off = reading.state == "off"
    if not is_off and not force:
        etcd = await guards.etcd_health(coordinator, host)
        guards.require_quorum_without(coordinator, host, etcd)
    return is_off


def is_settled(coordinator: Coordinator, name: str) -> bool:
    """Return whether the host's last power or fence operation, if any, has succeeded or was aborted.

    If not, a new one must run even if it changes nothing: a failed operation is reported until another follows it.
    """
    last = evidence.latest_operation(coordinator, name, guards.POWER, guards.FENCE)
    return last is None or last.state.status in ("succeeded", "aborted")


async def live_check(arguments: PowerArguments, coordinator: Coordinator) -> bool:
    """Raise Refused if the host cannot be switched now. Return whether the operation would change nothing."""
    check(arguments, coordinator)
    host = coordinator.records.require_host(arguments.host)
    power_record = POWER_RECORD.of(host)
    powers_on = arguments.action != "off"  # a cycle does too
    if powers_on and not arguments.force:
        await _require_pods_gone(coordinator, host)

    if arguments.action == "on":
        reading = await guards.require_reading(coordinator, host, "on")
        has_record_to_clear = bool(power_record.off_at or power_record.held_off or power_record.powered_on_at)
        changes_nothing = reading.state == "on" and not has_record_to_clear
    else:
        is_off = await require_may_cut(coordinator, host, force=arguments.force)
        is_off_by_operator = is_off and bool(power_record.off_by)
        changes_nothing = arguments.action == "off" and is_off_by_operator
    return changes_nothing and is_settled(coordinator, host.name)


def warnings(arguments: PowerArguments, coordinator: Coordinator) -> tuple[str, ...]:
    host = coordinator.records.require_host(arguments.host)
    return () if arguments.action == "on" else tuple(guards.warnings(coordinator, host))


def resume_risk(stopped: OperationRecord, coordinator: Coordinator) -> Risk:
    """Return the risk of resuming a stopped power or fence operation."""
    host = coordinator.records.host(stopped.hosts[0])
    action = stopped.arguments.get("action")
    has_seen_it_off = host is not None and POWER_RECORD.of(host).switched_by == stopped.state.id
    only_powers_on = action == "on" or (action == "cycle" and has_seen_it_off)
    if only_powers_on:
        return "none"

    # An operator's old request must not cut the power, because the host may have been repaired since. An unattended
    # operation may, because it collects the evidence again.
    cuts_power = any(phase.name == PowerOff.name for phase in stopped.state.phases)
    if cuts_power and not stopped.arguments.get("unattended"):
        return "refused"
    return "destructive"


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
