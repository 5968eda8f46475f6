"""Decide when a snapshot or a backup is saved."""

from __future__ import annotations

from kubefort.model.document import Document
from kubefort.model.operations.etcd_operation import SnapshotArguments

from kubefort_coordinator.core.context import Coordinator
from kubefort_coordinator.features.backups import backup_coverage, retention, snapshots

FIRST_AFTER_S = 600.0
"""Seconds between the end of the bootstrap and the first scheduled snapshot."""
RETRY_AFTER_S = 3600.0
"""Seconds before a failed snapshot is retried."""
BACKUP_AFTER_S = 600.0
"""Seconds from one automatic snapshot until a change can cause the next one."""


def snapshot_due(coordinator: Coordinator) -> bool:
    """Return whether no usable snapshot was taken within the interval.

    Snapshots that others can expire, and failures of their requests, do not postpone the schedule. A snapshot from the
    future is ignored, so a clock that was set back causes one snapshot, and not a run that expires all earlier ones.
    """
    record = coordinator.records.cluster()
    now = coordinator.clock()
    if record is None or not record.bootstrapped or not record.cluster.etcd_snapshots.interval_hours:
        return False
    states = [operation.state for operation in coordinator.records.operations()]
    if any(state.kind == "bootstrap" and 0 <= now - (state.ended or now) < FIRST_AFTER_S for state in states):
        return False
    if any((state.kind, state.status) == ("etcd-snapshot", "running") for state in states):
        return False
    tries = [state for state in states if (state.kind, state.requested_by) == ("etcd-snapshot", "scheduler")]
    if tries and tries[-1].error and 0 <= now - tries[-1].ended < RETRY_AFTER_S:
        return False
    lasting = (
        each for each in snapshots.usable(coordinator) if retention.series_of(each.name) in ("", retention.SCHEDULED)
    )
    return not any(0 <= now - each.created < record.cluster.etcd_snapshots.interval_hours * 3600.0 for each in lasting)


def backup_due(coordinator: Coordinator) -> bool:
    """Return whether snapshots are backups, the last backup is out of date, and no operation is at work."""
    record = coordinator.records.cluster()
    now = coordinator.clock()
    settings = record.cluster.etcd_snapshots if record is not None and record.bootstrapped else None
    if settings is None or not settings.recipients or not settings.interval_hours:
        return False
    states = [operation.state for operation in coordinator.records.operations()]
    tries = [state for state in states if (state.kind, state.requested_by) == ("etcd-snapshot", "scheduler")]
    if coordinator.hosts.are_busy():
        return False
    if tries and 0 <= now - tries[-1].ended < (RETRY_AFTER_S if tries[-1].error else BACKUP_AFTER_S):
        return False
    backup = backup_coverage.last_backup(coordinator.directory, coordinator.records)
    return backup is None or bool(backup.missing_keys or backup.changed)


async def due(coordinator: Coordinator) -> Document | None:
    if snapshot_due(coordinator):
        return SnapshotArguments(scheduled=True)
    return SnapshotArguments(after_change=True) if backup_due(coordinator) else None
