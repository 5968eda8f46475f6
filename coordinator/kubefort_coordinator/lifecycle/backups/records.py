"""The stored record of an etcd snapshot."""

from kubefort.errors import Refused
from kubefort.model.document import Document
from kubefort.model.hosts.spec import Artifact
from kubefort.model.reports.overview import SnapshotOverview

from kubefort_coordinator.core.state.records.access import Records
from kubefort_coordinator.core.state.records.host_part import HostPart
from kubefort_coordinator.core.state.records.table import Table

SNAPSHOT_SUFFIX = ".tar"


class SnapshotRecord(SnapshotOverview, frozen=True, kw_only=True):
    """An etcd snapshot.

    Attributes:
        sha256: The checksum of the compressed and encrypted file.
        data_size, data_sha256: The size in bytes and the checksum of the plain snapshot.
        encryption_keys: PROVIDER:NAME of each key that encrypts one of its Secrets.
        cas: The digests of the cluster CA certificates that it contains, or () if they are unknown.
        imported: Whether it was added from a file or fetched from S3. It then stays until it is deleted.
    """

    sha256: str
    data_size: int
    data_sha256: str
    encryption_keys: tuple[str, ...] = ()
    cas: tuple[str, ...] = ()
    imported: bool = False

    @property
    def data(self) -> Artifact:
        """The plain snapshot, as an artifact for a host that restores it."""
        return Artifact(kind="snapshot", name=self.name, sha256=self.data_sha256, size=self.data_size)

    @property
    def artifact(self) -> Artifact:
        """The encrypted file, as an artifact for the hosts that keep it."""
        return Artifact(kind="snapshot", name=f"{self.name}{SNAPSHOT_SUFFIX}", sha256=self.sha256, size=self.size)


SNAPSHOT_TABLE = Table("snapshot", SnapshotRecord, key=lambda record: record.name, order=lambda record: record.created)


def require_snapshot(records: Records, name: str) -> SnapshotRecord:
    """Return a snapshot record. Raises Refused for an unknown name."""
    record = SNAPSHOT_TABLE.get(records, name)
    if record is None:
        raise Refused(f"there is no snapshot {name}", "run `kfctl etcd snapshot list` to list the snapshots")
    return record


class LeftOut(Document, frozen=True):
    """The host has not connected since a restore, so nothing unattended switches its power.

    `superseded`: that restore replaced the coordinator, and the host may still have the old one, or the old etcd.
    """

    superseded: bool = False


LEFT_OUT = HostPart[LeftOut | None]("leftOut", LeftOut, None)
