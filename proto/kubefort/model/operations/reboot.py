"""The arguments of a rolling reboot, and the rule that keeps the schedule from repeating a failure."""

from collections.abc import Iterable

from kubefort.model.operations.operation import DrainSettings, GateSettings, OperationState, RolloutOptions
from kubefort.model.settings import rollout_defaults
from kubefort.model.settings.cluster import RebootSchedule


class RebootArguments(RolloutOptions, frozen=True):
    """Reboot `hosts`, or `all` hosts.

    Attributes:
        if_required: Reboot only the hosts that require it, after the update if there is one.
        update: Update the distribution's packages on each drained host.
        scheduled: Drain as the schedule says, and do not reboot for a reason that the last reboot did not remove.
        timeout_s: The operation pauses if a host takes longer to return, or to become healthy after that.
    """

    all: bool = False
    if_required: bool = False
    update: bool = False
    scheduled: bool = False
    timeout_s: float = rollout_defaults.REBOOT_TIMEOUT_S
    drain: DrainSettings = DrainSettings()


def drain_settings(schedule: RebootSchedule) -> DrainSettings:
    """Return how the schedule drains a node."""
    return DrainSettings(delete_emptydir_data=schedule.delete_emptydir_data, scheduled=True)


def gate_settings(schedule: RebootSchedule) -> GateSettings:
    """Return the gates of the schedule."""
    return GateSettings(
        settle_s=float(schedule.min_healthy_seconds),
        timeout_s=schedule.gate_timeout_minutes * 60.0,
        ignored=schedule.ignore_gates,
        command=schedule.gate_command,
        ignored_workloads=schedule.ignore_workloads,
        min_pod_uptime_s=float(schedule.min_pod_uptime_seconds),
    )


def suspends_schedule(operations: Iterable[OperationState]) -> OperationState | None:
    """Return the last reboot if it failed, paused or was aborted. `operations` are in the order of the journal."""
    reboots = [operation for operation in operations if operation.kind == "reboot"]
    if reboots and reboots[-1].status in ("failed", "paused", "aborted"):
        return reboots[-1]
    return None
