"""Operations that save, verify, fetch and delete etcd snapshots, and that rotate their encryption key."""

from __future__ import annotations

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
from kubefort_coordinator.features.backups import retention, snapshots, snapshots_s3
from kubefort_coordinator.features.backups.phases import (
    DeleteSnapshot,
    FetchSnapshot,
    ImportSnapshot,
    SaveSnapshot,
    VerifySnapshot,
    replication_phases,
)
from kubefort_coordinator.features.backups.records import SNAPSHOT_TABLE, require_snapshot


def check(arguments: SnapshotArguments, coordinator: Coordinator) -> None:
    """Raise Refused or InvalidInput if there is no cluster, no tool to verify a snapshot, or the name is invalid."""
    coordinator.records.require_bootstrapped_cluster()
    snapshots.restore_tool(coordinator)
    if "\0" in arguments.file:
        raise InvalidInput(f"the file name {arguments.file!r} has a null byte", "specify the file's path")
    if arguments.name and arguments.file:  # the name may be that of the same snapshot
        snapshots.check_syntax(arguments.name)
    elif arguments.name:
        snapshots.check_name(arguments.name, coordinator)


def _phases(arguments: SnapshotArguments, coordinator: Coordinator) -> tuple[Phase, ...]:
    series = retention.SCHEDULED if arguments.scheduled else retention.MANUAL
    series = retention.AFTER_CHANGE if arguments.after_change else series
    first = (
        ImportSnapshot(snapshot=arguments.name, file=arguments.file)
        if arguments.file
        else SaveSnapshot(snapshot=arguments.name, series=series)
    )
    return (first, *replication_phases(coordinator))


SAVE: OperationType[SnapshotArguments] = OperationType(
    name="etcd-snapshot",
    arguments=SnapshotArguments,
    title=lambda arguments: f"{'Import' if arguments.file else 'Save'} etcd snapshot {arguments.name}".strip(),
    phases=_phases,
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
    admission=Admission(check=lambda arguments, coordinator: _exists(arguments.name, coordinator)),
)


async def _stored(arguments: FetchSnapshotArguments, coordinator: Coordinator) -> tuple[str, ...]:
    return (
        f"{snapshots_s3.bucket(coordinator)} has {', '.join(await snapshots_s3.stored(coordinator)) or 'no snapshot'}",
    )


FETCH: OperationType[FetchSnapshotArguments] = OperationType(
    name="etcd-snapshot-fetch",
    arguments=FetchSnapshotArguments,
    title=lambda arguments: f"Fetch etcd snapshot {arguments.name}".strip() + " from S3",
    phases=lambda arguments, _: (FetchSnapshot(snapshot=arguments.name),),
    admission=Admission(check=lambda arguments, coordinator: check(SnapshotArguments(), coordinator)),
    preview=Preview(live_warnings=_stored),
)


def _check_delete(arguments: DeleteSnapshotArguments, coordinator: Coordinator) -> None:
    coordinator.records.require_cluster()
    snapshots.check_syntax(arguments.name)
    if restore := snapshots.being_restored(coordinator).get(arguments.name):
        raise Refused(
            f"cannot delete snapshot {arguments.name}: an unfinished restore needs it",
            f"if you no longer want that restore, run `kfctl operation abort {restore}`",
        )


DELETE: OperationType[DeleteSnapshotArguments] = OperationType(
    name="etcd-snapshot-delete",
    arguments=DeleteSnapshotArguments,
    title=lambda arguments: f"Delete etcd snapshot {arguments.name}",
    phases=lambda arguments, _: (DeleteSnapshot(snapshot=arguments.name),),
    admission=Admission(check=_check_delete),
    resumption=Resumption(risk=lambda stopped, coordinator: "destructive"),
)


def _exists(name: str, coordinator: Coordinator) -> None:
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
    backup = "no existing backup can decrypt future snapshots; run `kfctl backup FILE` right afterwards"
    if not (names := [each.name for each in SNAPSHOT_TABLE.all(coordinator.records)]):
        return (backup,)
    readable = (
        f"an earlier key still decrypts the snapshots {format_names(names)}; if it was stolen, save a new snapshot "
        "afterwards, and then delete these with `kfctl etcd snapshot delete NAME`"
    )
    return backup, readable


ROTATE_KEY: OperationType[RotateSnapshotKeyArguments] = OperationType(
    name="rotate-snapshot-key",
    arguments=RotateSnapshotKeyArguments,
    title=lambda arguments: "Rotate the snapshot key",
    phases=lambda arguments, coordinator: (CreateSnapshotKey(),),
    preview=Preview(warnings=_rotation_warnings),
)
