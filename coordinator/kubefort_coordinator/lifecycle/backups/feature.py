"""What snapshots and backups add to the core."""

import contextlib
from collections.abc import AsyncIterator, Callable, Collection, Iterable, Mapping, Sequence
from contextlib import AsyncExitStack
from pathlib import Path
from typing import Any

from kubefort import findings
from kubefort.errors import KubefortError, Refused
from kubefort.model.operations.operation import ResetArguments, UpgradeArguments
from kubefort.model.reports.health import Finding
from kubefort.model.reports.overview import Overview, SnapshotOverview
from kubefort.model.settings.cluster import CONTROL_PLANE
from kubefort.model.text import format_names
from kubefort.system import file_status
from kubefort.system.paths import SNAPSHOTS
from kubefort.v1 import control_pb2 as wire
from msgspec.structs import replace

from kubefort_coordinator.core import hooks
from kubefort_coordinator.core.api.authorization import CALLER
from kubefort_coordinator.core.api.fleet import audit_call
from kubefort_coordinator.core.context import Coordinator
from kubefort_coordinator.core.engine.phase import Phase
from kubefort_coordinator.core.engine.runner import Runner
from kubefort_coordinator.core.feature import Feature
from kubefort_coordinator.core.state.records.documents import HostRecord
from kubefort_coordinator.lifecycle.backups import backup_coverage, etcd_data, remote_backup, snapshots, snapshots_s3
from kubefort_coordinator.lifecycle.backups.operations import DELETE, FETCH, ROTATE_KEY, SAVE, VERIFY
from kubefort_coordinator.lifecycle.backups.phases import CopySnapshots, SnapshotEtcd, replication_phases
from kubefort_coordinator.lifecycle.backups.records import SNAPSHOT_TABLE, SnapshotRecord
from kubefort_coordinator.lifecycle.backups.schedule import due


class Backups(Feature):
    operations = (SAVE, VERIFY, FETCH, DELETE, ROTATE_KEY)
    schedule = {SAVE.name: due}
    controllers = (snapshots_s3.UploadWatch,)

    def calls(self, coordinator: Coordinator, runner: Runner) -> Mapping[str, Callable[..., Any]]:
        async def record(request: wire.RecordBackupRequest, context: Any) -> wire.RecordBackupResponse:
            backup_coverage.record(coordinator.directory, request.receipt)
            coordinator.events.record("", "BackupSaved", f"a backup was saved on {CALLER.get().address}")
            return wire.RecordBackupResponse()

        def save(request: wire.SaveBackupRequest, context: Any) -> AsyncIterator[wire.SaveBackupResponse]:
            return remote_backup.send(coordinator, request)

        return {"SaveBackup": save, "RecordBackup": record}

    def check(self, coordinator: Coordinator, request: hooks.Request) -> None:
        match request:
            case UpgradeArguments():
                snapshots.restore_tool(coordinator)
            case ResetArguments():
                _require_no_only_copy(coordinator.records.require_host(request.host), coordinator)
            case hooks.LostEtcd(host) if not _has_verified_snapshot(coordinator):
                raise Refused(
                    f"cannot recover the cluster: {host} lost the only etcd member, and no snapshot exists",
                    f"run `kfctl node remove {host} --force --no-drain`, then `kfctl init` for a new cluster",
                )

    def phases(self, coordinator: Coordinator, point: hooks.Point) -> Iterable[Phase]:
        if isinstance(point, hooks.BeforeUpgrade):
            return (SnapshotEtcd(), *replication_phases(coordinator))
        if isinstance(point, hooks.Verify) and point.joining and point.cluster and not point.cluster.external_etcd:
            # The host may replace one that had the snapshots, and the next snapshot can be hours away.
            hosts = [coordinator.records.require_host(name) for name in point.hosts]
            return [CopySnapshots(host.name) for host in hosts if host.role == CONTROL_PLANE]
        return ()

    async def prepare(self, coordinator: Coordinator, step: hooks.Step) -> str:
        match step:
            case hooks.Wipe(host):
                await snapshots.collect(coordinator, coordinator.records.require_host(host))
            case hooks.StartScheduled():
                with contextlib.suppress(KubefortError):  # the health checks report an unreachable etcd
                    await etcd_data.watch(coordinator)
        return ""

    def notice(self, coordinator: Coordinator, event: hooks.Event) -> None:
        if isinstance(event, hooks.ServerStarts):
            snapshots.clear(coordinator.directory)
        elif isinstance(event, hooks.HostConnected) and event.held is not None:
            etcd_data.notice_copies(coordinator, event.host, event.held)

    def describe_cluster(self, coordinator: Coordinator, overview: Overview) -> Overview:
        records = snapshots.listed(coordinator.directory, coordinator.records)
        return replace(
            overview,
            snapshots=tuple(_overview_of(record) for record in records),
            backup=backup_coverage.last_backup(coordinator.directory, coordinator.records),
        )

    async def findings(self, coordinator: Coordinator, hosts: Collection[str]) -> Sequence[Finding]:
        sizes = snapshots.never_expiring(coordinator)
        total_bytes = sum(sizes.values())
        if total_bytes < findings.LARGE_BYTES:
            return []
        largest_first = sorted(sizes, key=lambda name: sizes[name], reverse=True)
        listed = format_names([f"{name} ({sizes[name] >> 20} MiB)" for name in largest_first])
        message = f"etcd snapshots that never expire take {total_bytes >> 20} MiB: {listed}"
        return [findings.SNAPSHOTS_LARGE.report(message)]

    async def file(self, coordinator: Coordinator, host: str, sha256: str, cleanup: AsyncExitStack) -> Path | None:
        """Return the snapshot file with this checksum for `host` to download, or None if there is none.

        Only a host that must restore a snapshot gets it decrypted, because it has Secrets.
        """
        records = snapshots.listed(coordinator.directory, coordinator.records)
        # Two names can have the same content, so try the verified snapshots first.
        for record in sorted(records, key=lambda record: not record.verified):
            if sha256 == record.sha256:
                return await _require_encrypted_file(coordinator, host, record)
            if sha256 == record.data_sha256 and record.data in coordinator.publisher.spec(host).restored_snapshots:
                audit_call(coordinator, "FetchSnapshot", "name", record.name)
                return await cleanup.enter_async_context(snapshots.decrypted(coordinator, record))
        return None


async def _require_encrypted_file(coordinator: Coordinator, host: str, record: SnapshotRecord) -> Path:
    """Return a snapshot's encrypted file for `host` to keep.

    Raises Refused if the host may not have it, or if the file is not intact. The host then goes on without it.
    """
    spec = coordinator.publisher.spec(host)
    if not (spec.is_control_plane and spec.reaches("prepared")):
        raise Refused(f"{spec.node.name} ({spec.node.role}) may not fetch etcd snapshots")
    if not file_status.exists(snapshots.path(coordinator, record)):
        missing = f"the file of snapshot {record.name} is missing on this coordinator (another one saved it)"
        coordinator.events.warn_rarely(host, "SnapshotMissing", missing)
        raise Refused(missing)
    if not record.verified:
        raise Refused(f"the coordinator's file of the snapshot {record.name} failed verification")
    try:
        await snapshots.require_intact(coordinator, record)
    except Refused as error:
        coordinator.events.warn_rarely(host, "SnapshotDamaged", f"{error.message}; {error.hint}")
        raise
    except OSError as error:  # it may be readable again later, so the snapshot is not marked
        unreadable = f"cannot read {snapshots.path(coordinator, record)}: {error.strerror}"
        coordinator.events.warn_rarely(host, "SnapshotDamaged", unreadable)
        raise Refused(unreadable) from error
    return snapshots.path(coordinator, record)


def _has_verified_snapshot(coordinator: Coordinator) -> bool:
    return any(record.verified for record in SNAPSHOT_TABLE.all(coordinator.records))


def _overview_of(record: SnapshotRecord) -> SnapshotOverview:
    """Return only those fields of a snapshot's record that clients see."""
    return SnapshotOverview(**{name: getattr(record, name) for name in SnapshotOverview.__struct_fields__})


def _require_no_only_copy(host: HostRecord, coordinator: Coordinator) -> None:
    if names := snapshots.only_on(coordinator, host):
        raise Refused(
            f"cannot reset {host.name}: it has the only copy of the etcd snapshot {format_names(names)}",
            f"copy each from {SNAPSHOTS} and run `kfctl etcd snapshot add FILE`; "
            f"to delete them instead, run `kfctl node remove {host.name} --force --no-drain`",
        )
