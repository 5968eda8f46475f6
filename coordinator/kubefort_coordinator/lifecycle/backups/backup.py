"""Back up a cluster on its coordinator's host, and restore the coordinator. `backup_file` has the format."""

import asyncio
import contextlib
import tempfile
import time
from collections.abc import Iterator, Mapping
from pathlib import Path, PurePosixPath
from typing import NamedTuple

import msgspec
from kubefort.errors import KubefortError, Refused, describe
from kubefort.model.settings.cluster import CONTROL_PLANE
from kubefort.system import backup_archive, file_status, files, paths

from kubefort_coordinator.core.context import Coordinator
from kubefort_coordinator.core.state.records import opening
from kubefort_coordinator.core.state.records.access import Records
from kubefort_coordinator.core.state.records.documents import CoordinatorSettings, HostRecord, RoutesRecord
from kubefort_coordinator.core.state.store.sqlite import SqliteStore, copy_database
from kubefort_coordinator.core.util import encryption
from kubefort_coordinator.lifecycle.addons.records import ADDON_TABLE
from kubefort_coordinator.lifecycle.backups import backup_file, snapshots
from kubefort_coordinator.lifecycle.backups.backup_file import DATABASE, MIGRATED, REPLICA
from kubefort_coordinator.lifecycle.backups.records import LEFT_OUT, LeftOut, SnapshotRecord


class EncryptedSnapshot(NamedTuple):
    """An etcd snapshot for a backup: its record, and a file with its encrypted data."""

    record: SnapshotRecord
    file: Path


class EtcdData(NamedTuple):
    """The etcd data for a backup, or None if it has none. Unless the snapshot is new, `warning` says so."""

    snapshot: EncryptedSnapshot | None
    warning: str | None = None


@contextlib.contextmanager
def open_copy_of_state(directory: Path) -> Iterator[Coordinator]:
    """Yield a coordinator that works on a copy of this host's state, so that the running one is not disturbed."""
    with (
        backup_file.opened(directory, copy_database(backup_file.database(directory))) as store,
        contextlib.closing(Coordinator(directory, store)) as coordinator,
    ):
        yield coordinator


async def save(directory: Path, file: Path, secret: str, *, allow_missing_etcd_data: bool = False) -> str | None:
    """Write a backup on a host with a coordinator, which need not run, or lead. Return the warning of `etcd_data_for`.

    Raises Refused like `require_replaceable` and `etcd_data_for`.
    """
    with open_copy_of_state(directory) as coordinator:
        require_replaceable(coordinator, file)
        async with snapshots.workspace(coordinator) as workspace:
            snapshot, warning = await etcd_data_for(
                coordinator, workspace, replaces=backup_archive.is_occupied(file), allow_missing=allow_missing_etcd_data
            )
            write(directory, file, secret, snapshot)
    return warning


async def etcd_data_for(coordinator: Coordinator, workspace: Path, *, replaces: bool, allow_missing: bool) -> EtcdData:
    """Put a new snapshot into `workspace` or, if none can be taken, the newest earlier one.

    Raises Refused if there is no new one and the backup `replaces` another, whose etcd data may be newer; and if there
    is none at all, unless `allow_missing` is set.
    """
    plain = workspace / "snapshot.db"
    encrypted = workspace / backup_file.SNAPSHOT
    try:
        record = await snapshots.take(coordinator, plain)
        await asyncio.to_thread(encryption.encrypt_file, plain, encrypted, coordinator.pki.snapshot_key)
    except KubefortError as error:
        if replaces:
            hint = "the existing file was kept; to save a backup without a new snapshot, choose another file name"
            raise Refused(error.message, hint) from error
        earlier = await _copy_newest_intact_snapshot(coordinator, encrypted)
        if earlier is None and not allow_missing:
            raise Refused(
                f"{error.message}; there is no earlier snapshot either, so a backup could not restore the cluster",
                "run `kfctl doctor`; to save only the coordinator's state and keys, add --allow-missing-etcd-data",
            ) from error
        return EtcdData(earlier, f"{error.message}; {_describe_fallback(earlier)}")
    plain.unlink()  # the backup needs the space
    return EtcdData(EncryptedSnapshot(record, encrypted))


async def _copy_newest_intact_snapshot(coordinator: Coordinator, target: Path) -> EncryptedSnapshot | None:
    """Copy the encrypted data of the newest intact snapshot to `target`. Return None if there is no such snapshot."""
    for record in reversed(snapshots.usable(coordinator)):
        file = snapshots.path(coordinator, record)
        if await asyncio.to_thread(files.sha256, file) == record.sha256:
            await asyncio.to_thread(backup_file.copy_snapshot, file, target)
            return EncryptedSnapshot(record, target)
    return None


def _describe_fallback(snapshot: EncryptedSnapshot | None) -> str:
    if snapshot is None:
        return "the backup has no etcd data, and can restore only the coordinator"
    taken = time.strftime("%Y-%m-%d %H:%M:%S UTC", time.gmtime(snapshot.record.created))
    return f"the backup has the snapshot {snapshot.record.name} from {taken} instead"


def write(directory: Path, file: Path, secret: str, snapshot: EncryptedSnapshot | None = None) -> None:
    """Write a backup, and record what it covers. `secret` is a passphrase, or age public keys separated by spaces.

    Without `snapshot`, the backup has no etcd data. Raises Refused like `require_replaceable`.
    """
    with open_copy_of_state(directory) as coordinator:
        require_replaceable(coordinator, file)
        cluster_id = snapshots.cluster_id(coordinator)
    snapshot_record = snapshot.record if snapshot else None
    snapshot_file = snapshot.file if snapshot else None
    state_files = backup_file.contents(directory, snapshot_record)
    try:
        encrypted_state = encryption.encrypt(backup_file.archive(state_files), secret)
        backup_file.write(file.absolute(), snapshot_file, encrypted_state, cluster_id)
    except OSError as error:
        raise KubefortError(f"cannot write {file}: {describe(error)}", f"check `df -h {file.parent}`") from error
    backup_file.keep_receipt(directory, state_files)


def require_replaceable(coordinator: Coordinator, file: Path) -> None:
    """Raise Refused unless `file` is missing, empty, or a backup of this cluster."""
    if not _is_own_backup_without_id(coordinator, file):
        backup_archive.require_replaceable(file, snapshots.cluster_id(coordinator))


def _is_own_backup_without_id(coordinator: Coordinator, file: Path) -> bool:
    """Return whether 0.1.0 has saved `file` for this cluster. Only the key of its etcd data can tell."""
    record = coordinator.records.cluster()
    # A later cluster of the same coordinator has the same key, but 0.1.0 has not created it.
    if record is None or record.id:
        return False
    if not backup_archive.is_occupied(file) or backup_archive.cluster_id(file) is not None:
        return False
    return backup_file.has_snapshot_for(file, coordinator.pki.snapshot_key)


def restore(state_files: Mapping[str, bytes], directory: Path, address: str) -> str:
    """Write a backup's files to `directory`, as the state of a new coordinator at `address`.

    Return the address of the coordinator that was backed up, which the new one supersedes. Raises Refused if
    `directory` already has a database.
    """
    _require_no_state(directory)
    files.make_directory(directory, 0o700)
    with backup_file.opened(directory, state_files[DATABASE]) as store:
        records = opening.read_only(store)
        opening.require_readable(records)
        former_address = records.settings().address
    database = _as_restored(state_files[DATABASE], directory, address, "was restored from a backup")
    for name, content in state_files.items():
        if name not in (DATABASE, backup_file.SNAPSHOT_RECORD):
            _restore_file(directory, name, content)
    # The database is written last and with all its changes, so that an interrupted restore can be repeated.
    _restore_file(directory, DATABASE, database)
    return former_address


def _require_no_state(directory: Path) -> None:
    replace_hint = f"to replace it, run `systemctl stop kubefort-coordinator` and `mv {directory} {directory}.old`"
    if file_status.exists(directory / DATABASE):
        raise Refused(f"{directory} already contains coordinator state", replace_hint)
    if file_status.exists(directory / REPLICA):
        hint = f"it is newer than a backup: run `kfctl restore` to use it; {replace_hint}"
        raise Refused(f"{directory} already contains coordinator state", hint)


def _restore_file(directory: Path, name: str, content: bytes) -> None:
    """Write a file from a backup. Set aside an existing file with other content, because it may be a newer key."""
    target = directory / name
    files.make_directory(target.parent, 0o700)
    if file_status.is_file(target) and target.read_bytes() != content:
        files.set_aside(target, f"{PurePosixPath(name).name}.replaced")
    files.write(target, content, 0o600)


def roll_back(directory: Path) -> None:
    """Return to the database from before a migration, if the self-upgrade that migrated it is being rolled back.

    That database is restored like a backup, but root keeps its key. A database that is too new for any other reason
    is left alone, because the one from before the migration may be old.
    """
    database = directory / DATABASE
    before_migration = directory / paths.BEFORE_MIGRATION.name
    if not file_status.exists(database) or not file_status.exists(before_migration):
        return
    if not _is_too_new(database):
        return
    with contextlib.closing(SqliteStore(before_migration)) as store:
        records = opening.read_only(store)
        address = records.settings().address
        upgrade_ids = [host.self_upgrade.id for host in records.hosts() if host.self_upgrade]
    if not any(_is_rolled_back(directory, upgrade_id) for upgrade_id in upgrade_ids):
        return

    restored = _as_restored(
        copy_database(before_migration),
        directory,
        address,
        "returned to its state from before the self-upgrade",
        is_rollback=True,
    )
    files.write(directory / MIGRATED, copy_database(database), 0o600)
    for suffix in ("-wal", "-shm"):
        files.remove(directory / f"{DATABASE}{suffix}")
    files.write(database, restored, 0o600)
    files.remove(before_migration)


def _is_too_new(database: Path) -> bool:
    """Return whether a newer coordinator has migrated the database, so that this one refuses to open it."""
    try:
        SqliteStore(database).close()
    except Refused:
        return True
    return False


def _is_rolled_back(directory: Path, upgrade_id: int) -> bool:
    """Return whether the agent's script has begun to roll back a self-upgrade on this host."""
    state_file = directory.parent / paths.self_upgrade(upgrade_id).name / "state"
    return file_status.exists(state_file) and state_file.read_text().startswith(("returning", "returned"))


def _as_restored(
    database: bytes, directory: Path, address: str, event_text: str, *, is_rollback: bool = False
) -> bytes:
    """Return an older database, prepared for a cluster that may have changed. Raises Refused for a newer schema.

    See `_supersede` for `event_text` and `is_rollback`.
    """
    with tempfile.TemporaryDirectory(dir=directory, prefix=".backup-") as temporary:
        database_file = Path(temporary) / DATABASE
        files.write(database_file, database, 0o600)
        with contextlib.closing(Coordinator(Path(temporary))) as coordinator:
            records = coordinator.records
            _supersede(coordinator, address, event_text, is_rollback=is_rollback)
            # A token may have been used or deleted since, and even root's key may have been revoked.
            for token in records.tokens():
                records.delete_token(token.id)
            if not is_rollback:
                for operator in records.operators():
                    records.put_operator(msgspec.structs.replace(operator, local_key=""))
            for addon in ADDON_TABLE.all(records):
                ADDON_TABLE.put(records, msgspec.structs.replace(addon, from_backup=True))
            if (cluster := records.cluster()) is not None:
                records.put_cluster(msgspec.structs.replace(cluster, unconfirmed=True, operators_unconfirmed=True))
        return copy_database(database_file)


def take_over(directory: Path, address: str) -> None:
    """Make the coordinator in `directory`, whose state is a replica's, supersede the previous leader."""
    with contextlib.closing(Coordinator(directory)) as coordinator:
        _supersede(coordinator, address, "took over from its copy of the state")


def _supersede(coordinator: Coordinator, address: str, event_text: str, *, is_rollback: bool = False) -> None:
    """Make this the coordinator at `address`, in a new term (see core.desired.terms).

    Args:
        event_text: Completes the event "the coordinator at ADDRESS ...".
        is_rollback: The same coordinator returns from a self-upgrade. That operation keeps running.
    """
    records = coordinator.records
    now = coordinator.clock()
    with records.transaction():
        routes_version = records.routes().version
        former_address = records.settings().address
        records.put_settings(CoordinatorSettings(address))
        _abort_running_operations(records, now, keep_self_upgrade=is_rollback)
        for host in records.hosts():
            may_have_old_state = not is_rollback and (host.role == CONTROL_PLANE or host.address == former_address)
            _mark_host_restored(records, host, may_have_old_state=may_have_old_state)
        if (cluster := records.cluster()) is not None:
            term = max(int(now), cluster.term + 1)
            # No operation is left to shift the traffic back.
            records.put_cluster(msgspec.structs.replace(cluster, term=term, vip_holder="", drained_api_server=""))
        records.put_routes(RoutesRecord(routes_version + 1, restored_version=routes_version))
    coordinator.events.record("", "CoordinatorRestored", f"the coordinator at {address} {event_text}")


def _abort_running_operations(records: Records, now: float, *, keep_self_upgrade: bool) -> None:
    """Abort the operations that an older state lists as running, because they may have finished since."""
    for operation in records.operations():
        if operation.state.status != "running":
            continue
        if keep_self_upgrade and operation.state.kind == "self-upgrade":
            continue
        hint = f"run `kfctl operation resume {operation.state.id}` if the operation is still needed"
        state = msgspec.structs.replace(operation.state, status="aborted", ended=now, hint=hint)
        records.put_operation(msgspec.structs.replace(operation, state=state))


def _mark_host_restored(records: Records, host: HostRecord, *, may_have_old_state: bool) -> None:
    """Record a host's spec generation at the restore, and that the host may have been switched off since.

    `may_have_old_state` means that the host may still have the former coordinator or the former etcd.
    """
    spec = records.spec(host.name)
    generation = spec.generation if spec else host.restored_generation
    superseded = may_have_old_state or LEFT_OUT.of(host) == LeftOut(superseded=True)
    host = LEFT_OUT.put(host, LeftOut(superseded=superseded))
    records.put_host(msgspec.structs.replace(host, restored_generation=generation))
