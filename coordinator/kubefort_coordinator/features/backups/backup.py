"""Back up a cluster on its coordinator's host, and restore the coordinator. `backup_file` has the format."""

from __future__ import annotations

import contextlib
import tempfile
import time
from collections.abc import Mapping
from pathlib import Path, PurePosixPath

import msgspec
from kubefort.errors import KubefortError, Refused, describe
from kubefort.model.settings.cluster import CONTROL_PLANE
from kubefort.system import files, paths

from kubefort_coordinator.core.context import Coordinator
from kubefort_coordinator.core.state.records.access import Records
from kubefort_coordinator.core.state.records.documents import CoordinatorSettings, RoutesRecord
from kubefort_coordinator.core.state.store.sqlite import SqliteStore, copy_database
from kubefort_coordinator.core.util import encryption
from kubefort_coordinator.features.addons.records import ADDON_TABLE
from kubefort_coordinator.features.backups import backup_file, snapshots
from kubefort_coordinator.features.backups.backup_file import MIGRATED, RECORD, REPLICA
from kubefort_coordinator.features.backups.records import SnapshotRecord


async def save(directory: Path, file: Path, secret: str) -> str:
    """Write a backup with a new etcd snapshot. The coordinator need not run, or lead. Return a warning, or "".

    Raises Refused if `file` exists, and is not a backup or may have newer etcd data than is at hand.
    """
    _require_replaceable(file)
    with (
        backup_file.opened(directory, copy_database(backup_file.database(directory))) as store,
        contextlib.closing(Coordinator(directory, store)) as coordinator,
    ):
        async with snapshots.workspace(coordinator) as work:
            encrypted = work / backup_file.SNAPSHOT
            warning = ""
            record: SnapshotRecord | None
            try:
                record = await snapshots.take(coordinator, work / "snapshot.db")
                encryption.encrypt_file(work / "snapshot.db", encrypted, coordinator.pki.snapshot_key)
            except KubefortError as error:
                if file.exists() and file.stat().st_size:
                    hint = f"{file} was kept; to save a backup without a new snapshot, choose another file name"
                    raise Refused(error.message, hint) from error
                record, warning = _earlier_snapshot(coordinator, encrypted, error.message)
            write(directory, file, secret, (record, encrypted) if record else None)
    return warning


def _earlier_snapshot(coordinator: Coordinator, target: Path, why: str) -> tuple[SnapshotRecord | None, str]:
    """Copy the newest intact snapshot to `target`, and return it with a warning."""
    for record in reversed(snapshots.usable(coordinator)):
        if files.sha256(file := snapshots.path(coordinator, record)) == record.sha256:
            backup_file.copy_snapshot(file, target)
            taken = time.strftime("%Y-%m-%d %H:%M:%S UTC", time.gmtime(record.created))
            return record, f"{why}; the backup has the snapshot {record.name} from {taken} instead"
    return None, f"{why}; the backup has no etcd data, and can restore only the coordinator"


def write(directory: Path, file: Path, secret: str, snapshot: tuple[SnapshotRecord, Path] | None = None) -> None:
    """Write a backup, and record what it covers. `secret` is a passphrase, or age public keys separated by spaces.

    `snapshot` has the record and the encrypted data. Raises Refused if `file` exists and is not a backup.
    """
    _require_replaceable(file)
    record, encrypted = snapshot or (None, None)
    contents = backup_file.contents(directory, record)
    try:
        backup_file.write(file.absolute(), encrypted, encryption.encrypt(backup_file.archive(contents), secret))
    except OSError as error:
        raise KubefortError(f"cannot write {file}: {describe(error)}", f"check `df -h {file.parent}`") from error
    backup_file.keep_receipt(directory, contents)


def _require_replaceable(file: Path) -> None:
    if file.exists() and not (file.is_file() and (not file.stat().st_size or backup_file.is_own(file))):
        raise Refused(f"{file} exists and is not a backup", "choose another file name, or move the existing file")


def restore(found: Mapping[str, bytes], directory: Path, address: str) -> str:
    """Write a backup's files to `directory`, as the state of a coordinator that supersedes the one that was backed up.

    Return the address of that one. The database is written last and with all its changes, so an interrupted restore
    can be repeated.
    """
    if (directory / RECORD).exists() or (directory / REPLICA).exists():
        hint = f"to replace it, run `systemctl stop kubefort-coordinator` and `mv {directory} {directory}.old`"
        if not (directory / RECORD).exists():
            hint = f"it is newer than a backup: run `kfctl restore` to use it; {hint}"
        raise Refused(f"{directory} already contains coordinator state", hint)
    contents = {name: content for name, content in found.items() if name != backup_file.SNAPSHOT_RECORD}
    files.make_directory(directory, 0o700)
    with backup_file.opened(directory, contents[RECORD]) as store:
        former = Records(store).settings().address
    contents[RECORD] = _as_restored(contents[RECORD], directory, address, "was restored from a backup")
    for name in sorted(contents, key=lambda name: name == RECORD):
        files.make_directory((directory / name).parent, 0o700)
        if (directory / name).is_file() and (directory / name).read_bytes() != contents[name]:  # may be a newer key
            files.set_aside(directory / name, f"{PurePosixPath(name).name}.replaced")
        files.write(directory / name, contents[name], 0o600)
    return former


def roll_back(directory: Path) -> None:
    """Return to the state from before a migration, if the self-upgrade that migrated it is being rolled back.

    That copy is restored like a backup, but root keeps its key. Any other state that is too new is left alone,
    because the copy may be old.
    """
    database = directory / RECORD
    copy = directory / paths.BEFORE_MIGRATION.name
    if not database.exists() or not copy.exists():
        return
    with contextlib.suppress(Refused):
        SqliteStore(database).close()
        return
    with contextlib.closing(SqliteStore(copy)) as store:
        records = Records(store)
        address = records.settings().address
        pending = [host.self_upgrade for host in records.hosts()]
    states = (directory.parent / paths.self_upgrade(each.id).name / "state" for each in pending if each)
    if any(state.exists() and state.read_text().startswith(("returning", "returned")) for state in states):
        how = "returned to its state from before the self-upgrade"
        restored = _as_restored(copy_database(copy), directory, address, how, running="self-upgrade")
        files.write(directory / MIGRATED, copy_database(database), 0o600)
        for suffix in ("-wal", "-shm"):
            files.remove(directory / f"{RECORD}{suffix}")
        files.write(database, restored, 0o600)
        files.remove(copy)


def _as_restored(database: bytes, directory: Path, address: str, how: str, running: str = "") -> bytes:
    """Return an older database, prepared for a cluster that may have changed. Raises Refused for a newer schema."""
    with tempfile.TemporaryDirectory(dir=directory, prefix=".backup-") as temporary:
        files.write(Path(temporary) / RECORD, database, 0o600)
        with contextlib.closing(Coordinator(Path(temporary))) as coordinator:
            records = coordinator.records
            _supersede(coordinator, address, how, running)
            for token in records.tokens():  # it may have been used or deleted since
                records.delete_token(token.id)
            for operator in records.operators() if not running else ():  # even root's key may have been revoked since
                records.put_operator(msgspec.structs.replace(operator, local_key=""))
            for addon in ADDON_TABLE.all(records):
                ADDON_TABLE.put(records, msgspec.structs.replace(addon, from_backup=True))
            if (cluster := records.cluster()) is not None:
                records.put_cluster(msgspec.structs.replace(cluster, unconfirmed=True, operators_unconfirmed=True))
        return copy_database(Path(temporary) / RECORD)


def take_over(directory: Path, address: str) -> None:
    """Make the coordinator in `directory`, whose state is a replica's, supersede the previous leader."""
    with contextlib.closing(Coordinator(directory)) as coordinator:
        _supersede(coordinator, address, "took over from its copy of the state")


def _supersede(coordinator: Coordinator, address: str, how: str, running: str = "") -> None:
    """Start a new term (core.desired.terms). Abort operations, which may have finished, except the kind `running`."""
    records = coordinator.records
    now = coordinator.clock()
    with records.transaction():
        version = records.routes().version
        former = records.settings().address
        records.put_settings(CoordinatorSettings(address))
        for operation in records.operations():
            if operation.state.status == "running" and operation.state.kind != running:
                hint = f"run `kfctl operation resume {operation.state.id}` if the operation is still needed"
                state = msgspec.structs.replace(operation.state, status="aborted", ended=now, hint=hint)
                records.put_operation(msgspec.structs.replace(operation, state=state))
        for host in records.hosts():  # any of them may have been switched off since
            generation = spec.generation if (spec := records.spec(host.name)) else host.restored_generation
            superseded = host.power.superseded or (
                not running and (host.role == CONTROL_PLANE or host.address == former)
            )
            power = msgspec.structs.replace(host.power, before_restore=True, superseded=superseded)
            records.put_host(msgspec.structs.replace(host, restored_generation=generation, power=power))
        if (cluster := records.cluster()) is not None:
            term = max(int(now), cluster.term + 1)
            # No operation is left to shift the traffic back.
            records.put_cluster(msgspec.structs.replace(cluster, term=term, vip_holder="", drained_api_server=""))
        records.put_routes(RoutesRecord(version + 1, restored_version=version))
    coordinator.events.record("", "CoordinatorRestored", f"the coordinator at {address} {how}")
