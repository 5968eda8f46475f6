"""The arguments of the operations on etcd and its snapshots."""

from kubefort.model.document import Document

JOIN_PHASE = "join-etcd"
RAISE_QUOTA_PHASE = "raise-etcd-quota"
STOP_PHASE = "stop-control-planes"
"""The first phase of a restore that stops something."""


class RebuildEtcdArguments(Document, frozen=True):
    """Rebuild a host's etcd member from the other members. With `force`, do so even if the member is healthy."""

    host: str
    force: bool = False


class DefragmentEtcdArguments(Document, frozen=True):
    """Compact and defragment etcd, and clear its NOSPACE alarm."""


class AcceptEtcdDataArguments(Document, frozen=True):
    """Continue with the older or other data that etcd has. The coordinator fills in the `hosts` to wait for."""

    hosts: tuple[str, ...] = ()


class SnapshotArguments(Document, frozen=True):
    """Save and verify an etcd snapshot.

    Attributes:
        name: The snapshot name, or "" to derive it from the current time.
        file: A snapshot file on the coordinator host to import instead of saving a new snapshot.
        scheduled: The snapshot is one of the schedule's, so it expires the oldest of those.
        after_change: The snapshot replaces a backup that is out of date, so it expires the oldest of those.
    """

    name: str = ""
    file: str = ""
    scheduled: bool = False
    after_change: bool = False


class VerifySnapshotArguments(Document, frozen=True):
    """Verify an etcd snapshot again with a test restore."""

    name: str


class DeleteSnapshotArguments(Document, frozen=True):
    """Delete the etcd snapshot `name` from the coordinator, the control-plane hosts and the S3 store."""

    name: str


class FetchSnapshotArguments(Document, frozen=True):
    """Download the etcd snapshot `name` from the S3 store. An empty `name` means the newest."""

    name: str = ""


class RestoreArguments(Document, frozen=True):
    """Restore etcd, starting on `host`.

    Attributes:
        host: If empty, the first participating control-plane host.
        hosts: The participating hosts, including workers. If empty, all hosts that pass the liveness check.
        snapshot: The snapshot name, or "" to restore from the data directory on `host`.
        discard: Restore even if etcd is working, and discard all later writes.
    """

    host: str = ""
    hosts: tuple[str, ...] = ()
    snapshot: str = ""
    discard: bool = False
