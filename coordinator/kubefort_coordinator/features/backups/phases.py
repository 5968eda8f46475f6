"""Phases that save, verify, replicate and delete etcd snapshots."""

from dataclasses import dataclass
from pathlib import Path
from typing import ClassVar

import msgspec
from kubefort.errors import KubefortError
from kubefort.system.retry import within

from kubefort_coordinator.core.checks.host_health import OFFLINE_AFTER_S, not_converged
from kubefort_coordinator.core.context import Coordinator
from kubefort_coordinator.core.engine.phase import DONE, Done, Outcome, Phase, Wait
from kubefort_coordinator.core.operations.upgrade.cluster_phases import plan_of
from kubefort_coordinator.features.backups import etcd_data, retention, snapshots, snapshots_s3
from kubefort_coordinator.features.backups.records import SNAPSHOT_TABLE, require_snapshot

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
    """Copy the encrypted snapshots to every control-plane host.

    Hosts go one at a time, because heavy disk writes slow down a host's etcd member and a quorum must stay fast.
    """

    name: ClassVar[str] = "copy-snapshots"
    title: ClassVar[str] = "Copy snapshots to the control-plane hosts"

    async def run(self, coordinator: Coordinator) -> Outcome:
        warnings = []
        for host in coordinator.hosts.control_planes():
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


def replication_phases(coordinator: Coordinator) -> tuple[Phase, ...]:
    """Return the phases that copy snapshots to the control-plane hosts and, if configured, to S3."""
    if coordinator.records.require_cluster().cluster.etcd_snapshots.s3 is None:
        return (CopySnapshots(),)
    return (CopySnapshots(), UploadSnapshots())


@dataclass(frozen=True)
class UploadSnapshots(Phase):
    """Upload snapshots to S3. A failure only warns, so it blocks no snapshot or upgrade. The next run retries."""

    name: ClassVar[str] = "upload-snapshots"
    title: ClassVar[str] = "Upload snapshots to S3"
    deadline: ClassVar[float] = 3600.0

    async def run(self, coordinator: Coordinator) -> Outcome:
        try:
            await within(self.deadline / 2, snapshots_s3.upload(coordinator))
        except KubefortError as error:
            reason = f"{error.message}; {error.hint}"
        except TimeoutError:
            reason = f"timed out after {self.deadline / 2:.0f} s"
        else:
            return DONE
        message = f"the S3 store is not up to date: {reason}"
        coordinator.events.record("", "SnapshotUploadFailed", message, warning=True)
        return Done(message)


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
