"""Operations that save, verify, fetch and delete etcd snapshots, and that rotate their encryption key."""

from dataclasses import dataclass
from typing import ClassVar

from kubefort.errors import InvalidInput, Refused
from kubefort.model.operations.etcd_operation import (
    DeleteSnapshotArguments,
    FetchSnapshotArguments,
    SnapshotArguments,
    VerifySnapshotArguments,
)
from kubefort.model.operations.operation import RotateSnapshotKeyArguments
from kubefort.model.text import format_names

from kubefort_coordinator.core.context import Coordinator
from kubefort_coordinator.core.engine.operation import Admission, OperationType, Preview, Resumption, checked_by_phases
from kubefort_coordinator.core.engine.phase import DONE, Outcome, Phase
from kubefort_coordinator.lifecycle.backups import retention, snapshots, snapshots_s3
from kubefort_coordinator.lifecycle.backups.phases import (
    DeleteSnapshot,
    FetchSnapshot,
    ImportSnapshot,
    SaveSnapshot,
    VerifySnapshot,
    replication_phases,
)
from kubefort_coordinator.lifecycle.backups.records import SNAPSHOT_TABLE, require_snapshot


def check(arguments: SnapshotArguments, coordinator: Coordinator) -> None:
    """Raise Refused or InvalidInput if there is no cluster, no tool to verify a snapshot, or the name is invalid."""
    coordinator.records.require_bootstrapped_cluster()
    snapshots.restore_tool(coordinator)
    if "\0" in arguments.file:
        raise InvalidInput(f"the file name {arguments.file!r} has a null byte", "specify the file's path")
    if arguments.name and arguments.file:
        # The name need not be free: an import may bring back the file of a recorded snapshot.
        snapshots.check_syntax(arguments.name)
    elif arguments.name:
        snapshots.check_name(arguments.name, coordinator)


def _series_for(arguments: SnapshotArguments) -> str:
    if arguments.after_change:
        return retention.AFTER_CHANGE
    if arguments.scheduled:
        return retention.SCHEDULED
    return retention.MANUAL


def _save_phases(arguments: SnapshotArguments, coordinator: Coordinator) -> tuple[Phase, ...]:
    name = arguments.name or None
    if arguments.file:
        return (ImportSnapshot(snapshot=name, file=arguments.file), *replication_phases(coordinator))
    save = SaveSnapshot(snapshot=name, series=_series_for(arguments))
    requested = save if save.series == retention.MANUAL else None
    return (save, *replication_phases(coordinator, requested))


def _save_title(arguments: SnapshotArguments) -> str:
    verb = "Import" if arguments.file else "Save"
    return f"{verb} etcd snapshot {arguments.name}".strip()


SAVE: OperationType[SnapshotArguments] = OperationType(
    name="etcd-snapshot",
    arguments=SnapshotArguments,
    title=_save_title,
    phases=_save_phases,
    admission=Admission(check=check),
    resumption=Resumption(
        # A request without a name asks for the data of now, which the stopped operation may not save again.
        by_same_request=lambda stopped, _: bool(stopped.arguments.get("name") or stopped.arguments.get("file")),
        revalidate=checked_by_phases,
    ),
)

VERIFY: OperationType[VerifySnapshotArguments] = OperationType(
    name="etcd-snapshot-verify",
    arguments=VerifySnapshotArguments,
    title=lambda arguments: f"Verify etcd snapshot {arguments.name}",
    phases=lambda arguments, _: (VerifySnapshot(snapshot=arguments.name),),
    admission=Admission(check=lambda arguments, coordinator: _require_exists(arguments.name, coordinator)),
)


async def _describe_s3_contents(arguments: FetchSnapshotArguments, coordinator: Coordinator) -> tuple[str, ...]:
    bucket = snapshots_s3.bucket(coordinator)
    names = ", ".join(await snapshots_s3.stored(coordinator))
    return (f"{bucket} has {names or 'no snapshot'}",)


FETCH: OperationType[FetchSnapshotArguments] = OperationType(
    name="etcd-snapshot-fetch",
    arguments=FetchSnapshotArguments,
    title=lambda arguments: f"Fetch etcd snapshot {arguments.name}".strip() + " from S3",
    phases=lambda arguments, _: (FetchSnapshot(snapshot=arguments.name or None),),
    admission=Admission(check=lambda arguments, coordinator: check(SnapshotArguments(), coordinator)),
    preview=Preview(live_warnings=_describe_s3_contents),
)


def _check_delete(arguments: DeleteSnapshotArguments, coordinator: Coordinator) -> None:
    coordinator.records.require_cluster()
    snapshots.check_syntax(arguments.name)
    if restore_id := snapshots.being_restored(coordinator).get(arguments.name):
        raise Refused(
            f"cannot delete snapshot {arguments.name}: an unfinished restore needs it",
            f"if you no longer want that restore, run `kfctl operation abort {restore_id}`",
        )


DELETE: OperationType[DeleteSnapshotArguments] = OperationType(
    name="etcd-snapshot-delete",
    arguments=DeleteSnapshotArguments,
    title=lambda arguments: f"Delete etcd snapshot {arguments.name}",
    phases=lambda arguments, _: (DeleteSnapshot(snapshot=arguments.name),),
    admission=Admission(check=_check_delete),
    resumption=Resumption(risk=lambda stopped, coordinator: "destructive"),
)


def _require_exists(name: str, coordinator: Coordinator) -> None:
    require_snapshot(coordinator.records, name)


@dataclass(frozen=True)
class CreateSnapshotKey(Phase):
    """Add a key. If a crash repeats this phase, it adds another one, which does no harm."""

    name: ClassVar[str] = "create-snapshot-key"
    title: ClassVar[str] = "Create the key for future etcd snapshots"

    async def run(self, coordinator: Coordinator) -> Outcome:
        coordinator.pki.rotate_snapshot_key()
        coordinator.events.record("", "KeysRotated", "rotated the key that encrypts etcd snapshots")
        return DONE


def _rotation_warnings(arguments: RotateSnapshotKeyArguments, coordinator: Coordinator) -> tuple[str, ...]:
    backup_warning = "no existing backup can decrypt future snapshots; run `kfctl backup FILE` right afterwards"
    names = [record.name for record in SNAPSHOT_TABLE.all(coordinator.records)]
    if not names:
        return (backup_warning,)
    old_key_warning = (
        f"an earlier key still decrypts the snapshots {format_names(names)}; if it was stolen, save a new snapshot "
        "afterwards, and then delete these with `kfctl etcd snapshot delete NAME`"
    )
    return backup_warning, old_key_warning


ROTATE_KEY: OperationType[RotateSnapshotKeyArguments] = OperationType(
    name="rotate-snapshot-key",
    arguments=RotateSnapshotKeyArguments,
    title=lambda arguments: "Rotate the snapshot key",
    phases=lambda arguments, coordinator: (CreateSnapshotKey(),),
    preview=Preview(warnings=_rotation_warnings),
)
