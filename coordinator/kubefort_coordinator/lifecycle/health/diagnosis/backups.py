"""Report etcd snapshots and backups that are missing or out of date."""

from collections.abc import Iterator

from kubefort import findings
from kubefort.model.reports import fixes
from kubefort.model.reports.health import Finding
from kubefort.model.reports.overview import Overview
from kubefort.model.text import duration

FIRST_SNAPSHOT_S = 1200.0
"""The age at which a new cluster must have a snapshot. The coordinator saves the first one after ten minutes."""

LATE_SNAPSHOT_S = 2 * 3600.0
"""The grace period for a scheduled snapshot. A failed snapshot is retried after an hour."""


def problems(overview: Overview) -> Iterator[Finding]:
    """Yield the findings about etcd snapshots, and then those about the coordinator's backup."""
    yield from _check_snapshots(overview)
    yield from _check_backup(overview)


def _should_have_snapshot(overview: Overview) -> bool:
    """Return whether the cluster is old enough to have a snapshot."""
    succeeded = [operation for operation in overview.operations if operation.status == "succeeded" and operation.ended]
    if overview.cluster is None or not succeeded:
        return False
    bootstraps = [operation for operation in succeeded if operation.kind == "bootstrap"]
    # The journal may no longer have the bootstrap. The cluster is then at least as old as any other operation.
    created = bootstraps[-1].ended if bootstraps else succeeded[0].ended
    return overview.time - created > FIRST_SNAPSHOT_S


def _check_snapshots(overview: Overview) -> Iterator[Finding]:
    if overview.cluster is None or any(operation.kind == "etcd-snapshot" for operation in overview.running):
        return
    newest = overview.newest_snapshot
    if newest is None:
        if _should_have_snapshot(overview):
            detail = "the cluster cannot be restored if a majority of the control-plane hosts is lost"
            yield findings.SNAPSHOT_MISSING.report(detail=detail)
        return

    settings = overview.cluster.etcd_snapshots
    interval_s = settings.interval_hours * 3600.0
    is_scheduled = interval_s != 0
    age_s = overview.time - newest.created
    if is_scheduled and age_s > interval_s + LATE_SNAPSHOT_S:
        yield findings.SNAPSHOT_TOO_OLD.report(
            f"the newest verified etcd snapshot is {duration(age_s)} old",
            f"a snapshot is scheduled every {duration(interval_s)}",
        )
    elif settings.s3 is not None and not newest.uploaded:
        detail = "if the upload failed, `kfctl events` shows the cause (SnapshotUploadFailed)"
        yield findings.SNAPSHOT_NOT_UPLOADED.report(detail=detail)


def _check_backup(overview: Overview) -> Iterator[Finding]:
    """Report a missing backup once there are snapshots, or should be, and an outdated one at any time."""
    backup = overview.backup
    coordinator_host = overview.address or "the coordinator's host"
    place = f"on an admin's laptop or on {coordinator_host}; keep FILE outside the cluster"
    backup_fixes = (fixes.by_hand(place, "kfctl", "backup", "FILE"),)
    if backup is None:
        if overview.snapshots or _should_have_snapshot(overview):
            detail = "without the key in a backup, no etcd snapshot can be decrypted after the coordinator is lost"
            yield findings.BACKUP_MISSING.report(detail=detail, fixes=backup_fixes)
        return

    differences = []
    if backup.missing_keys:
        differences.append(f"it lacks {', '.join(backup.missing_keys)}")
    if backup.changed:
        differences.append(f"changed since: {', '.join(backup.changed)}")
    if overview.cluster is not None and differences:
        message = f"the backup from {duration(overview.time - backup.created)} ago is out of date"
        yield findings.BACKUP_OUTDATED.report(message, "; ".join(differences), fixes=backup_fixes)
