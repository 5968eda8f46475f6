"""Phases that save, verify, replicate and delete etcd snapshots."""

from dataclasses import dataclass
from pathlib import Path
from typing import ClassVar

import msgspec
from kubefort.errors import KubefortError
from kubefort.system.retry import within

from kubefort_coordinator.core.context import Coordinator
from kubefort_coordinator.core.engine.phase import DONE, Done, Outcome, Phase, Wait
from kubefort_coordinator.lifecycle.backups import etcd_data, retention, snapshots, snapshots_s3
from kubefort_coordinator.lifecycle.backups.records import SNAPSHOT_TABLE, SnapshotRecord, require_snapshot
from kubefort_coordinator.lifecycle.hosts.host_health import OFFLINE_AFTER_S, not_converged
from kubefort_coordinator.lifecycle.upgrade.cluster_phases import plan_of

TIMEOUT_S = 60.0
"""Seconds to wait for one host to fetch its snapshots before moving on to the next host."""


@dataclass(frozen=True)
class SaveSnapshot(Phase):
    """Save an etcd snapshot as `snapshot` or, if None, as the next of `series`. It is recorded after a test restore."""

    snapshot: str | None = None
    series: str = retention.MANUAL
    name: ClassVar[str] = "save-snapshot"
    title: ClassVar[str] = "Save and verify an etcd snapshot"
    exclusive: ClassVar[bool] = True

    async def run(self, coordinator: Coordinator) -> Outcome:
        if self.snapshot and SNAPSHOT_TABLE.get(coordinator.records, self.snapshot) is not None:
            return DONE
        record = await snapshots.create(coordinator, self.snapshot, self.series)
        if record.backup and self.series == retention.MANUAL:
            flag = f"--ca-cert-hash {coordinator.pki.ca_cert_hash}"
            return Done(f"keep this flag with your private key, so that a restore can verify backups: {flag}")
        return DONE

    def saved(self, coordinator: Coordinator) -> SnapshotRecord | None:
        """Return the snapshot that this phase has saved or, if that has no name, the newest of its series."""
        if self.snapshot:
            return SNAPSHOT_TABLE.get(coordinator.records, self.snapshot)
        records = SNAPSHOT_TABLE.all(coordinator.records)
        in_series = [
            record for record in records if not record.imported and retention.series_of(record.name) == self.series
        ]
        return max(in_series, key=lambda record: record.name, default=None)


@dataclass(frozen=True)
class ImportSnapshot(Phase):
    """Import a snapshot file as `snapshot` or, if None, under a derived name. It is recorded after a test restore."""

    snapshot: str | None = None
    file: str = ""
    name: ClassVar[str] = "import-snapshot"
    exclusive: ClassVar[bool] = True

    @property
    def title(self) -> str:
        return f"Import and verify snapshot file {self.file}"

    async def run(self, coordinator: Coordinator) -> Outcome:
        record = await snapshots.add(coordinator, Path(self.file), self.snapshot)
        return DONE if self.snapshot else Done(f"the name of the snapshot is {record.name}")


@dataclass(frozen=True)
class CopySnapshots(Phase):
    """Copy the encrypted snapshots to `host`, or else to every control-plane host.

    Hosts go one at a time, because heavy disk writes slow down a host's etcd member and a quorum must stay fast.
    """

    name: ClassVar[str] = "copy-snapshots"

    @property
    def title(self) -> str:
        return f"Copy snapshots to {self.host or 'the control-plane hosts'}"

    async def run(self, coordinator: Coordinator) -> Outcome:
        warnings = []
        hosts = [coordinator.records.require_host(self.host)] if self.host else coordinator.hosts.control_planes()
        for host in hosts:
            wanted = snapshots.for_host(coordinator, host)
            if host.snapshots != wanted:
                coordinator.timers.reset("snapshot-copy", host.name)
                coordinator.publisher.update_host(host.name, snapshots=wanted)
            if coordinator.hosts.is_paused(host.name):
                warnings.append(f"{host.name} is paused, and fetches the snapshots afterwards")
                continue
            waiting_for = not_converged(coordinator, host.name)
            is_online = coordinator.sessions.disconnected_for(host.name) <= OFFLINE_AFTER_S
            if not waiting_for:
                continue
            if is_online and coordinator.timers.elapsed("snapshot-copy", host.name) < TIMEOUT_S:
                return Wait(waiting_for, 1.0)
            warnings.append(f"{host.name} may not have all snapshots yet: still waiting for {waiting_for}")
        return Done("\n".join(warnings))


def replication_phases(coordinator: Coordinator, requested: SaveSnapshot | None = None) -> tuple[Phase, ...]:
    """Return the phases that copy snapshots to the control-plane hosts and, if configured, to S3.

    See UploadSnapshots for `requested`.
    """
    if coordinator.records.require_cluster().cluster.etcd_snapshots.s3 is None:
        return (CopySnapshots(),)
    return (CopySnapshots(), UploadSnapshots(requested=requested))


@dataclass(frozen=True)
class UploadSnapshots(Phase):
    """Upload snapshots to S3. Each run retries those that the store lacks.

    The phase fails unless the store gets the snapshot that an operator has `requested`. Any other failure only warns,
    so that a store that is down holds up no upgrade or restore. The finding SnapshotNotUploaded then reports it.
    """

    requested: SaveSnapshot | None = None
    name: ClassVar[str] = "upload-snapshots"
    title: ClassVar[str] = "Upload snapshots to S3"
    deadline: ClassVar[float] = 3600.0

    async def run(self, coordinator: Coordinator) -> Outcome:
        failure = await self._upload(coordinator)
        message = ""
        if failure is not None:
            message = f"the S3 store is not up to date: {failure.message}; {failure.hint}"
            coordinator.events.record("", "SnapshotUploadFailed", message, warning=True)
        if self.requested is not None:
            _require_uploaded(self.requested.saved(coordinator), failure)
        return Done(message)

    async def _upload(self, coordinator: Coordinator) -> KubefortError | None:
        """Return why the upload failed, or None."""
        try:
            await within(self.deadline / 2, snapshots_s3.upload(coordinator))
        except KubefortError as error:
            return error
        except TimeoutError:
            return KubefortError(f"timed out after {self.deadline / 2:.0f} s", "check the connection to the store")
        return None


def _require_uploaded(record: SnapshotRecord | None, failure: KubefortError | None) -> None:
    """Raise KubefortError unless the snapshot is in S3. It is never Unavailable, which would repeat the phase."""
    if record is not None and record.uploaded:
        return
    if record is None or failure is None:
        raise KubefortError(
            "cannot upload the snapshot: it was deleted, or is damaged, or another coordinator has its file",
            "run `kfctl etcd snapshot save` to save a new one",
        )
    message = f"the snapshot {record.name} is saved in the cluster, but not in S3: {failure.message}"
    raise KubefortError(message, failure.hint) from failure


@dataclass(frozen=True)
class FetchSnapshot(Phase):
    """Download a snapshot from S3 and verify it. If `snapshot` is None, that is the last upload."""

    snapshot: str | None = None
    name: ClassVar[str] = "fetch-snapshot"
    deadline: ClassVar[float] = 3600.0
    exclusive: ClassVar[bool] = True

    @property
    def title(self) -> str:
        return f"Download {self.snapshot or 'the last upload'} from S3 and verify it"

    async def run(self, coordinator: Coordinator) -> Outcome:
        record = await snapshots_s3.fetch(coordinator, self.snapshot)
        return Done(f"the snapshot {record.name} has the data from {etcd_data.utc(record.created)}")


@dataclass(frozen=True)
class DeleteSnapshot(Phase):
    """Delete a snapshot everywhere. The local copies go first, so a store that is down does not keep a disk full."""

    snapshot: str = ""
    name: ClassVar[str] = "delete-snapshot"
    exclusive: ClassVar[bool] = True

    @property
    def title(self) -> str:
        return f"Delete snapshot {self.snapshot} from the coordinator, the control-plane hosts and S3"

    async def run(self, coordinator: Coordinator) -> Outcome:
        was_local = await snapshots.delete(coordinator, self.snapshot)
        was_in_s3 = False
        if coordinator.records.require_cluster().cluster.etcd_snapshots.s3 is not None:
            was_in_s3 = await snapshots_s3.delete(coordinator, self.snapshot)
        if not was_local and not was_in_s3:
            return Done(f"no snapshot named {self.snapshot} was found; see `kfctl etcd snapshot list`")
        coordinator.events.record("", "SnapshotDeleted", f"the snapshot {self.snapshot} was deleted on request")
        return DONE


@dataclass(frozen=True)
class VerifySnapshot(Phase):
    """Verify a snapshot with a test restore."""

    snapshot: str = ""
    name: ClassVar[str] = "verify-snapshot"
    exclusive: ClassVar[bool] = True

    @property
    def title(self) -> str:
        return f"Verify snapshot {self.snapshot}"

    async def run(self, coordinator: Coordinator) -> Outcome:
        await snapshots.verify(coordinator, require_snapshot(coordinator.records, self.snapshot))
        return DONE


@dataclass(frozen=True)
class SnapshotEtcd(Phase):
    """Save a snapshot of etcd before the upgrade, for disaster recovery."""

    name: ClassVar[str] = "snapshot-etcd"
    title: ClassVar[str] = "Save and verify an etcd snapshot"
    exclusive: ClassVar[bool] = True

    async def run(self, coordinator: Coordinator) -> Outcome:
        plan = plan_of(coordinator)
        if all(record.name != plan.snapshot for record in snapshots.usable(coordinator)):
            record = await snapshots.create(coordinator, series=retention.BEFORE_UPGRADE)
            coordinator.publisher.update_cluster(upgrade=msgspec.structs.replace(plan, snapshot=record.name))
        return DONE
