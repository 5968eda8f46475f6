"""Decide when a snapshot or a backup is saved."""

from collections.abc import Sequence

from kubefort.model.document import Document
from kubefort.model.operations.etcd_operation import SnapshotArguments
from kubefort.model.operations.operation import OperationState

from kubefort_coordinator.core.context import Coordinator
from kubefort_coordinator.lifecycle.backups import backup_coverage, retention, snapshots

FIRST_AFTER_S = 600.0
"""Seconds between the end of the bootstrap and the first scheduled snapshot."""
RETRY_AFTER_S = 3600.0
"""Seconds before a failed snapshot is retried."""
BACKUP_AFTER_S = 600.0
"""Seconds from one automatic snapshot until a change can cause the next one."""


def snapshot_due(coordinator: Coordinator) -> bool:
    """Return whether the scheduler should save a snapshot, because no usable one was taken within the interval.

    Snapshots of other series do not count, because requests can expire them. Nor do the failures of such requests
    postpone the schedule.
    """
    record = coordinator.records.cluster()
    now = coordinator.clock()
    if record is None or not record.bootstrapped or not record.cluster.etcd_snapshots.interval_hours:
        return False
    states = [operation.state for operation in coordinator.records.operations()]
    for state in states:
        # A bootstrap that has not ended counts as ending now.
        if state.kind == "bootstrap" and _is_recent(state.ended or now, now, FIRST_AFTER_S):
            return False
        if state.kind == "etcd-snapshot" and state.status == "running":
            return False
    last_attempt = _last_scheduled_attempt(states)
    if last_attempt is not None and last_attempt.error and _is_recent(last_attempt.ended, now, RETRY_AFTER_S):
        return False

    interval_s = record.cluster.etcd_snapshots.interval_hours * 3600.0
    for snapshot in snapshots.usable(coordinator):
        is_named_or_scheduled = retention.series_of(snapshot.name) in (None, retention.SCHEDULED)
        if is_named_or_scheduled and _is_recent(snapshot.created, now, interval_s):
            return False
    return True


def backup_due(coordinator: Coordinator) -> bool:
    """Return whether snapshots are backups, the last backup is out of date, and no operation is at work."""
    record = coordinator.records.cluster()
    now = coordinator.clock()
    if record is None or not record.bootstrapped:
        return False
    settings = record.cluster.etcd_snapshots
    if not settings.recipients or not settings.interval_hours:
        return False
    if coordinator.hosts.are_busy():
        return False
    last_attempt = _last_scheduled_attempt([operation.state for operation in coordinator.records.operations()])
    if last_attempt is not None:
        pause_s = RETRY_AFTER_S if last_attempt.error else BACKUP_AFTER_S
        if _is_recent(last_attempt.ended, now, pause_s):
            return False
    backup = backup_coverage.last_backup(coordinator.directory, coordinator.records)
    return backup is None or bool(backup.missing_keys or backup.changed)


def _last_scheduled_attempt(states: Sequence[OperationState]) -> OperationState | None:
    for state in reversed(states):
        if state.kind == "etcd-snapshot" and state.requested_by == "scheduler":
            return state
    return None


def _is_recent(timestamp: float, now: float, seconds: float) -> bool:
    """Return whether `timestamp` is within the last `seconds`.

    A time in the future is not, so a clock that was set back causes one snapshot, and not a run of snapshots that
    expires all earlier ones.
    """
    return 0 <= now - timestamp < seconds


async def due(coordinator: Coordinator) -> Document | None:
    """Return the arguments of the snapshot that the scheduler should save now, or None."""
    if snapshot_due(coordinator):
        return SnapshotArguments(scheduled=True)
    if backup_due(coordinator):
        return SnapshotArguments(after_change=True)
    return None
