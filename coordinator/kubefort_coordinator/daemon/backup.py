"""Back up and restore the coordinator's state, CAs and secrets, none of which can be recreated.

A backup omits bundles, packages and etcd snapshots (control-plane hosts keep those too), but has the snapshot key.
"""

from __future__ import annotations

import contextlib
import gzip
import io
import re
import tarfile
import tempfile
import time
import zlib
from collections.abc import Iterator, Mapping
from pathlib import Path, PurePosixPath

import msgspec
from kubefort.errors import InvalidInput, KubefortError, Refused
from kubefort.model import document
from kubefort.system import files, paths

from kubefort_coordinator.clients.helm import WORKSPACE
from kubefort_coordinator.cluster import backup_coverage
from kubefort_coordinator.context import Coordinator
from kubefort_coordinator.state.audit import SPOOL
from kubefort_coordinator.state.records import Records, Settings
from kubefort_coordinator.state.records.documents import RoutesRecord
from kubefort_coordinator.state.store.sqlite import SqliteStore, copy_database
from kubefort_coordinator.util import encryption

RECORD, REPLICA = paths.DATABASE.name, paths.REPLICA.name
MIGRATED = f"{RECORD}.migrated"
"""The state that a newer coordinator wrote before its self-upgrade was rolled back."""
_EXCLUDED = {
    paths.BEFORE_MIGRATION.name,
    MIGRATED,
    "bundles",
    "packages",
    "snapshots",
    SPOOL,
    WORKSPACE,
    *(a + b for a in (RECORD, REPLICA) for b in ("", "-wal", "-shm")),
}
_NAME = re.compile(r"(?!\.\.?\Z)[^\0]{1,200}")
MAX_BYTES = 1 << 30
"""The size of a backup's files together. The state of thousands of hosts takes a small part of this."""


def write(directory: Path, file: Path, secret: str) -> None:
    """Write an encrypted backup of a coordinator, running or not, then record what it covers.

    `secret` is a passphrase or an age public key. Raises Refused if `file` exists and is not an age file, and
    KubefortError if there is no coordinator state in `directory`.
    """
    if file.exists() and not _is_replaceable(file):
        raise Refused(f"{file} exists and is not a backup", "choose another file name, or move the existing file")
    contents = _contents(directory)
    files.write(file.absolute(), encryption.encrypt(_archive(contents), secret), 0o600)
    files.write(directory / backup_coverage.RECEIPT, contents[backup_coverage.RECEIPT], 0o600)


def _is_replaceable(file: Path) -> bool:
    if not file.is_file():
        return False
    with file.open("rb") as reader:
        return reader.read(len(encryption.MAGIC)) in (b"", encryption.MAGIC)


def _contents(directory: Path) -> dict[str, bytes]:
    record = next((directory / name for name in (RECORD, REPLICA) if (directory / name).exists()), None)
    if record is None:
        raise KubefortError(f"no coordinator state found in {directory}", "run this command on the coordinator host")
    # Keys can be added or removed meanwhile. Read them before and after the database, to get every key it refers to.
    found = dict(_files(directory))
    found[RECORD] = copy_database(record)
    found |= {name: content for name, content in _files(directory) if name not in found}
    with tempfile.TemporaryDirectory(dir=directory, prefix=".backup-") as temporary:
        files.write(Path(temporary) / RECORD, found[RECORD], 0o600)
        with contextlib.closing(SqliteStore(Path(temporary) / RECORD)) as store:
            found[backup_coverage.RECEIPT] = document.encode(
                backup_coverage.receipt(found, Records(store), time.time())
            )
    return found


def _archive(found: Mapping[str, bytes]) -> bytes:
    archive = io.BytesIO()
    with tarfile.open(fileobj=archive, mode="w:gz") as tar:
        for name, content in sorted(found.items()):
            info = tarfile.TarInfo(name)
            info.size, info.mode, info.mtime = len(content), 0o600, int(time.time())
            tar.addfile(info, io.BytesIO(content))
    return archive.getvalue()


def _files(directory: Path) -> Iterator[tuple[str, bytes]]:
    for path in directory.rglob("*"):
        relative = path.relative_to(directory)
        if not _EXCLUDED & {*relative.parts} and path.is_file():
            yield relative.as_posix(), path.read_bytes()


def _members(archive: bytes) -> dict[str, bytes]:
    """Return the files of a backup by name. Raises InvalidInput unless all of them can be written."""
    problem, hint = "the file is not a coordinator backup", "create one with `kfctl coordinator backup`"
    contents: dict[str, bytes] = {}
    try:
        with gzip.open(io.BytesIO(archive)) as stream:
            plain = stream.read(MAX_BYTES + 1)  # reading to the end also verifies the checksum
        if len(plain) > MAX_BYTES:
            raise InvalidInput(f"{problem}: it contains more than {MAX_BYTES >> 20} MiB", hint)
        with tarfile.open(fileobj=io.BytesIO(plain), mode="r:") as tar:
            for each in tar:
                if each.isreg() and not each.issparse() and (content := tar.extractfile(each)):
                    contents[each.name] = content.read()
    except (tarfile.TarError, zlib.error, EOFError, OSError, ValueError) as error:
        raise InvalidInput(f"{problem}: {error}", hint) from error
    if RECORD not in contents:
        raise InvalidInput(f"{problem}: it has no {RECORD}", hint)
    for name in contents:
        is_below_a_file = any(str(each) in contents for each in PurePosixPath(name).parents)
        if is_below_a_file or not all(_NAME.fullmatch(part) for part in name.split("/")):
            raise InvalidInput(f"{problem}: it has a file with the invalid name {name!r:.200}", hint)
    return contents


def restore(archive: bytes, directory: Path, address: str) -> None:
    """Extract a backup into `directory`, as the state of a coordinator that supersedes the one that was backed up.

    The database is written last and with all its changes, so an interrupted restore can be repeated.
    """
    if (directory / RECORD).exists() or (directory / REPLICA).exists():
        hint = f"to replace it, run `systemctl stop kubefort-coordinator` and `mv {directory} {directory}.old`"
        if not (directory / RECORD).exists():
            hint = f"it is newer than a backup: run `kfctl coordinator store sqlite --force` to use it; {hint}"
        raise Refused(f"{directory} already contains coordinator state", hint)
    contents = _members(archive)
    files.make_directory(directory, 0o700)
    contents[RECORD] = _as_restored(contents[RECORD], directory, address, "was restored from a backup")
    for name in sorted(contents, key=lambda name: name == RECORD):
        files.make_directory((directory / name).parent, 0o700)
        if (directory / name).is_file() and (directory / name).read_bytes() != contents[name]:  # may be a newer key
            files.set_aside(directory / name, f"{PurePosixPath(name).name}.replaced")
        files.write(directory / name, contents[name], 0o600)


def roll_back(directory: Path) -> None:
    """Return to the state from before a migration, if the self-upgrade that migrated it is being rolled back.

    That copy is restored like a backup. Any other state that is too new is left alone, because the copy may be old.
    """
    database, copy = directory / RECORD, directory / paths.BEFORE_MIGRATION.name
    if not database.exists() or not copy.exists():
        return
    with contextlib.suppress(Refused):
        SqliteStore(database).close()
        return
    with contextlib.closing(SqliteStore(copy)) as store:
        records = Records(store)
        address, pending = records.settings().address, [each.self_upgrade for each in records.hosts()]
    states = (directory.parent / paths.self_upgrade(each.id).name / "state" for each in pending if each)
    if any(each.exists() and each.read_text().startswith(("returning", "returned")) for each in states):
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
            for addon in records.addons():
                records.put_addon(msgspec.structs.replace(addon, from_backup=True))
            if (cluster := records.cluster()) is not None:
                records.put_cluster(msgspec.structs.replace(cluster, unconfirmed=True))
        return copy_database(Path(temporary) / RECORD)


def take_over(directory: Path, address: str) -> None:
    """Make the coordinator in `directory`, whose state is a replica's, supersede the previous leader."""
    with contextlib.closing(Coordinator(directory)) as coordinator:
        _supersede(coordinator, address, "took over from its copy of the state")


def _supersede(coordinator: Coordinator, address: str, how: str, running: str = "") -> None:
    """Start a new term (see desired.fencing). Abort operations, which may have finished, except the kind `running`."""
    records, now = coordinator.records, coordinator.clock()
    with records.transaction():
        version = records.routes().version
        records.put_settings(Settings(address))
        for operation in records.operations():
            if operation.state.status == "running" and operation.state.kind != running:
                hint = f"run `kfctl operation resume {operation.state.id}` if the operation is still needed"
                state = msgspec.structs.replace(operation.state, status="aborted", ended=now, hint=hint)
                records.put_operation(msgspec.structs.replace(operation, state=state))
        for host in records.hosts():
            if (spec := records.spec(host.name)) is not None:
                records.put_host(msgspec.structs.replace(host, restored_generation=spec.generation))
        if (cluster := records.cluster()) is not None:
            term = max(int(now), cluster.term + 1)
            # No operation is left to shift the traffic back.
            records.put_cluster(msgspec.structs.replace(cluster, term=term, vip_holder="", drained_api_server=""))
        records.put_routes(RoutesRecord(version + 1, restored_version=version))
    coordinator.events.record("", "CoordinatorRestored", f"the coordinator at {address} {how}")
