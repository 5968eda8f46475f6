"""Start scheduled operations: etcd snapshots, etcd repairs, virtual IP key rotation, reboots and add-on repairs."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Awaitable, Callable

from kubefort.errors import KubefortError, Unavailable
from kubefort.model.access import AuditEntry
from kubefort.model.document import Document
from kubefort.model.etcd_operation import SnapshotArguments
from kubefort.model.operation import VipRotateKeyArguments
from kubefort.system import log
from kubefort_coordinator.core.checks import vip
from kubefort_coordinator.core.checks.host_health import not_converged
from kubefort_coordinator.core.context import Coordinator
from kubefort_coordinator.core.engine.runner import Runner
from kubefort_coordinator.features.addons import drift
from kubefort_coordinator.features.backups import backup_coverage, etcd_data, retention, snapshots
from kubefort_coordinator.features.etcd_repair import decision as etcd_repair
from kubefort_coordinator.features.reboot import schedule as reboot_schedule
from kubefort_coordinator.features.service_addresses import keys

LOG = log.get("schedule")

ROTATE_AFTER_S = 30 * 86400.0
POLL_INTERVAL_S = 15.0
FIRST_AFTER_S = 600.0
"""Seconds between the end of the bootstrap and the first scheduled snapshot."""
RETRY_AFTER_S = 3600.0
"""Seconds before a failed snapshot is retried."""
BACKUP_AFTER_S = 600.0
"""Seconds from one automatic snapshot until a change can cause the next one."""


def rotation_due(coordinator: Coordinator) -> bool:
    """Return whether a VRRP key is due, no operation is running, and all hosts of the virtual IP are ready.

    One operation rotates the keys of the virtual IP and of the Service addresses, so it always needs those hosts.
    """
    record, services = coordinator.records.cluster(), keys.rotation_due(coordinator, ROTATE_AFTER_S)
    if record is None or record.cluster.vip is None or record.announces_vip or not record.bootstrapped:
        return services
    if not services and record.vip_keys and coordinator.clock() - record.vip_rotated < ROTATE_AFTER_S:
        return False
    if coordinator.hosts.are_changing():
        return False
    hosts = [each.name for each in vip.candidates(coordinator)]
    if any(coordinator.hosts.is_paused(name) for name in hosts):
        return False
    settled = not any(not_converged(coordinator, name) for name in hosts)
    return bool(hosts) and settled and all(vip.reported(coordinator, name) for name in hosts)


def snapshot_due(coordinator: Coordinator) -> bool:
    """Return whether no usable snapshot was taken within the interval.

    Snapshots that others can expire, and failures of their requests, do not postpone the schedule. A snapshot from the
    future is ignored, so a clock that was set back causes one snapshot, and not a run that expires all earlier ones.
    """
    record, now = coordinator.records.cluster(), coordinator.clock()
    if record is None or not record.bootstrapped or not record.cluster.etcd_snapshots.interval_hours:
        return False
    states = [each.state for each in coordinator.records.operations()]
    if any(each.kind == "bootstrap" and 0 <= now - (each.ended or now) < FIRST_AFTER_S for each in states):
        return False
    if any((each.kind, each.status) == ("etcd-snapshot", "running") for each in states):
        return False
    tries = [each for each in states if (each.kind, each.requested_by) == ("etcd-snapshot", "scheduler")]
    if tries and tries[-1].error and 0 <= now - tries[-1].ended < RETRY_AFTER_S:
        return False
    lasting = (
        each for each in snapshots.usable(coordinator) if retention.series_of(each.name) in ("", retention.SCHEDULED)
    )
    return not any(0 <= now - each.created < record.cluster.etcd_snapshots.interval_hours * 3600.0 for each in lasting)


def backup_due(coordinator: Coordinator) -> bool:
    """Return whether snapshots are backups, the last backup is out of date, and no operation is running."""
    record, now = coordinator.records.cluster(), coordinator.clock()
    settings = record.cluster.etcd_snapshots if record is not None and record.bootstrapped else None
    if settings is None or not settings.recipients or not settings.interval_hours:
        return False
    states = [each.state for each in coordinator.records.operations()]
    tries = [each for each in states if (each.kind, each.requested_by) == ("etcd-snapshot", "scheduler")]
    if any(each.status == "running" for each in states):
        return False
    if tries and 0 <= now - tries[-1].ended < (RETRY_AFTER_S if tries[-1].error else BACKUP_AFTER_S):
        return False
    backup = backup_coverage.last_backup(coordinator.directory, coordinator.records)
    return backup is None or bool(backup.missing_keys or backup.changed)


async def _rebuild(coordinator: Coordinator) -> Document | None:
    return etcd_repair.member_to_rebuild(coordinator)


async def _snapshot(coordinator: Coordinator) -> Document | None:
    if snapshot_due(coordinator):
        return SnapshotArguments(scheduled=True)
    return SnapshotArguments(after_change=True) if backup_due(coordinator) else None


async def _rotate(coordinator: Coordinator) -> Document | None:
    return VipRotateKeyArguments() if rotation_due(coordinator) else None


JOBS: tuple[tuple[str, Callable[[Coordinator], Awaitable[Document | None]]], ...] = (
    ("defragment-etcd", etcd_repair.needs_defragmentation),
    ("rebuild-etcd", _rebuild),
    ("etcd-snapshot", _snapshot),
    ("vip-rotate-key", _rotate),
    ("reboot", reboot_schedule.due),
    (drift.REPAIR, drift.repair_due),
)
"""Each kind of operation, with a function that returns its arguments if it is due and None otherwise."""


async def run(coordinator: Coordinator, runner: Runner, every: float = POLL_INTERVAL_S) -> None:
    """Start the operations that are due, checking at intervals of `every` seconds. Runs until cancelled."""
    while True:
        await asyncio.sleep(every)
        coordinator.audit.flush()  # collects the entries of local commands
        coordinator.uploads.expire()
        with contextlib.suppress(KubefortError):  # the health checks report an unreachable etcd
            await etcd_data.watch(coordinator)
        # With unexpected data, even a rebuild does harm: the member that fails may have the only good data.
        if (record := coordinator.records.cluster()) is not None and (record.unconfirmed or record.data_problem):
            continue
        for kind, due in JOBS:
            try:
                if (arguments := await due(coordinator)) is not None:
                    state = runner.begin(kind, arguments, requested_by="scheduler")
                    details = {"kind": kind, "operation": state.id, "title": state.title}
                    entry = AuditEntry(coordinator.clock(), "scheduler", "StartOperation", "succeeded", "", details)
                    coordinator.audit.record(entry)
                    LOG.info("started scheduled operation", operation=state.id)
            except Unavailable as error:
                LOG.debug("cannot determine whether an operation is due", operation=kind, error=error.message)
            except KubefortError as error:
                LOG.warning("cannot start scheduled operation", operation=kind, error=error.message)
