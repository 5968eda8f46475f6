"""The one file format of etcd snapshots and backups: a tar archive with one or both of two encrypted members.

SNAPSHOT is the etcd data, encrypted with the coordinator's snapshot key. STATE makes the file a backup. It has the
coordinator's state and keys, including the snapshot key, and is encrypted with a secret of the operator's. Only STATE
is held in memory. A file from `kfctl backup` also has the ID of its cluster. All functions block.
"""

import contextlib
import gzip
import io
import os
import re
import shutil
import tarfile
import tempfile
import time
import zlib
from collections.abc import Iterator, Mapping
from pathlib import Path, PurePosixPath
from typing import IO

from kubefort.errors import InvalidInput, KubefortError, describe
from kubefort.model import document
from kubefort.model.operations import restore
from kubefort.system import backup_archive, file_status, files, paths

from kubefort_coordinator.core.artifacts.uploads import UPLOADS
from kubefort_coordinator.core.state.audit import SPOOL
from kubefort_coordinator.core.state.records import opening
from kubefort_coordinator.core.state.store.sqlite import SqliteStore, copy_database
from kubefort_coordinator.core.util import encryption
from kubefort_coordinator.lifecycle.addons.helm import WORKSPACE
from kubefort_coordinator.lifecycle.backups import backup_coverage
from kubefort_coordinator.lifecycle.backups.records import SnapshotRecord

STATE = backup_archive.STATE
SNAPSHOT = backup_archive.SNAPSHOT
SNAPSHOT_RECORD = "snapshot.json"
"""The file in STATE that describes SNAPSHOT. Its checksum of the etcd data ties the two members together."""
DATABASE = paths.DATABASE.name
REPLICA = paths.REPLICA.name
MIGRATED = f"{DATABASE}.migrated"
"""The state that a newer coordinator wrote before its self-upgrade was rolled back."""
MAX_BYTES = 1 << 30
"""The size of the files in STATE together. The state of thousands of hosts takes a small part of this."""

_TEMPORARY_PREFIX = ".backup-"
_EXCLUDED = {
    paths.BEFORE_MIGRATION.name,
    MIGRATED,
    "bundles",
    "packages",
    "snapshots",
    UPLOADS,
    SPOOL,
    WORKSPACE,
    restore.PLAN,
    DATABASE,
    f"{DATABASE}-wal",
    f"{DATABASE}-shm",
    REPLICA,
    f"{REPLICA}-wal",
    f"{REPLICA}-shm",
}
"""The files and directories that are not copied into STATE. The database is added as a consistent copy instead."""
_PATH_COMPONENT = re.compile(r"(?!\.\.?\Z)[^\0]{1,200}")
"""Any name of 1 to 200 characters, except "." and ".."."""
_HINT = "use a file from `kfctl backup`, or a snapshot of a cluster that sets etcdSnapshots.recipients"


def write(target: Path, snapshot: Path | None, state: bytes | None = None, cluster_id: str | None = None) -> None:
    """Write a backup or a snapshot to `target`, atomically and durably.

    `snapshot` is a file with the content of SNAPSHOT, and `state` is the content of STATE. None omits that member.
    """
    files.make_directory(target.parent)
    descriptor, temporary = tempfile.mkstemp(dir=target.parent, prefix=f".{target.name}.", suffix=".tmp")
    try:
        with files.open_large(descriptor) as file:
            with tarfile.open(fileobj=file, mode="w") as tar:
                if state:
                    _add_member(tar, STATE, len(state), io.BytesIO(state))
                if cluster_id is not None:
                    line = f"{cluster_id}\n".encode()
                    _add_member(tar, backup_archive.CLUSTER_ID, len(line), io.BytesIO(line))
                if snapshot is not None:
                    with snapshot.open("rb") as reader:
                        _add_member(tar, SNAPSHOT, snapshot.stat().st_size, reader)
            file.flush()
            os.fsync(file.fileno())
        os.replace(temporary, target)
    finally:
        Path(temporary).unlink(missing_ok=True)
    files.sync_directory(target.parent)


def _add_member(tar: tarfile.TarFile, name: str, size: int, content: IO[bytes]) -> None:
    info = tarfile.TarInfo(name)
    info.size = size
    info.mode = 0o600
    info.mtime = int(time.time())
    tar.addfile(info, content)


def _is_plain_file(member: tarfile.TarInfo) -> bool:
    return member.isreg() and not member.issparse()


@contextlib.contextmanager
def _open_member(file: Path, name: str, description: str) -> Iterator[IO[bytes]]:
    """Yield a reader for the member `name`. Raises InvalidInput, which calls the member `description`."""
    try:
        with tarfile.open(file, "r:") as tar:
            reader = None
            for member in tar:
                if member.name == name and _is_plain_file(member):
                    reader = tar.extractfile(member)
                    break
            if reader is None:
                raise InvalidInput(f"{file} contains no {description}", _HINT)
            yield reader
    except (tarfile.TarError, ValueError) as error:
        raise InvalidInput(f"{file} is damaged, or is not a backup or snapshot: {error}", _HINT) from error
    except OSError as error:
        raise InvalidInput(f"cannot read the {description} in {file}: {describe(error)}", _HINT) from error


def copy_snapshot(file: Path, target: Path) -> None:
    """Copy the content of SNAPSHOT to `target`. Raises InvalidInput."""
    with _open_member(file, SNAPSHOT, "etcd snapshot") as reader, files.open_large(target) as writer:
        shutil.copyfileobj(reader, writer)


def decrypt_snapshot(file: Path, target: Path, key: str) -> None:
    """Write the etcd data in `file` to `target`. Raises KubefortError if it is damaged or has another key."""
    encrypted = target.with_name(SNAPSHOT)
    try:
        copy_snapshot(file, encrypted)
        encryption.decrypt_file(encrypted, target, key)
    finally:
        encrypted.unlink(missing_ok=True)


def has_snapshot_for(file: Path, key: str) -> bool:
    """Return whether `file` has etcd data that the snapshot key `key` decrypts."""
    try:
        with _open_member(file, SNAPSHOT, "etcd snapshot") as reader:
            return encryption.is_encrypted_for(reader, key)
    except InvalidInput:
        return False


def database(directory: Path) -> Path:
    """Return the database of the coordinator in `directory`. Raises KubefortError if there is none."""
    for name in (DATABASE, REPLICA):
        if file_status.exists(directory / name):
            return directory / name
    raise KubefortError(f"no coordinator state found in {directory}", "run this command on the coordinator host")


@contextlib.contextmanager
def opened(directory: Path, content: bytes) -> Iterator[SqliteStore]:
    """Yield a store on a temporary file in `directory` with the `content` of a database."""
    with tempfile.TemporaryDirectory(dir=directory, prefix=_TEMPORARY_PREFIX) as temporary:
        files.write(Path(temporary) / DATABASE, content, 0o600)
        with contextlib.closing(SqliteStore(Path(temporary) / DATABASE)) as store:
            yield store


def contents(directory: Path, snapshot: SnapshotRecord | None = None) -> dict[str, bytes]:
    """Return the files for STATE (relative path → content) of a coordinator, whether or not it runs.

    They include the receipt of this backup, and the record of its `snapshot` if it has one.
    """
    database_file = database(directory)
    # Keys can be added or removed meanwhile. Read them before and after the database, to get every key it refers to.
    state_files = dict(_read_state_files(directory))
    state_files[DATABASE] = copy_database(database_file)
    for name, content in _read_state_files(directory):
        state_files.setdefault(name, content)

    with opened(directory, state_files[DATABASE]) as store:
        receipt = backup_coverage.receipt(state_files, opening.read_only(store), time.time())
    state_files[backup_coverage.RECEIPT] = document.encode(receipt)
    if snapshot is not None:
        state_files[SNAPSHOT_RECORD] = document.encode(snapshot)
    return state_files


def _read_state_files(directory: Path) -> Iterator[tuple[str, bytes]]:
    """Yield the relative path and the content of each file that is not excluded from backups."""
    for entry in directory.iterdir():
        if entry.name in _EXCLUDED or entry.name.startswith(_TEMPORARY_PREFIX):
            continue
        for path in (entry, *entry.rglob("*")):
            relative = path.relative_to(directory)
            if _EXCLUDED.isdisjoint(relative.parts) and file_status.is_file(path):
                with contextlib.suppress(FileNotFoundError):
                    yield relative.as_posix(), path.read_bytes()


def keep_receipt(directory: Path, state_files: Mapping[str, bytes]) -> None:
    """Record that a backup with `state_files` was stored."""
    files.write(directory / backup_coverage.RECEIPT, state_files[backup_coverage.RECEIPT], 0o600)


def archive(state_files: Mapping[str, bytes]) -> bytes:
    """Return the content of STATE before it is encrypted."""
    packed = io.BytesIO()
    with tarfile.open(fileobj=packed, mode="w:gz") as tar:
        for name, content in sorted(state_files.items()):
            _add_member(tar, name, len(content), io.BytesIO(content))
    return packed.getvalue()


def read_state(file: Path, secret: str) -> dict[str, bytes]:
    """Return the files in STATE. `secret` is the passphrase or an age private key. Raises InvalidInput."""
    with _open_member(file, STATE, "coordinator state") as reader:
        encrypted = reader.read(MAX_BYTES)
    return members(encryption.decrypt(encrypted, secret))


def state_end(header: bytes, name: str) -> int:
    """Return how many bytes `read_state` needs of the file `name`, given its first tar block. Raises InvalidInput."""
    with contextlib.suppress(tarfile.TarError, ValueError):
        first_member = tarfile.TarInfo.frombuf(header, "utf-8", "replace")
        if first_member.name == STATE:
            state_size = min(max(first_member.size, 0), MAX_BYTES)
            return len(header) + state_size
    raise InvalidInput(f"{name} contains no coordinator state", _HINT)


def members(packed: bytes) -> dict[str, bytes]:
    """Unpack what `archive` returned. Raises InvalidInput unless it has a database, and only safe file names."""
    problem = "the file is not a backup"
    state_files: dict[str, bytes] = {}
    try:
        with gzip.open(io.BytesIO(packed)) as stream:
            plain = stream.read(MAX_BYTES + 1)  # reading to the end also verifies the checksum
        if len(plain) > MAX_BYTES:
            raise InvalidInput(f"{problem}: it contains more than {MAX_BYTES >> 20} MiB", _HINT)
        with tarfile.open(fileobj=io.BytesIO(plain), mode="r:") as tar:
            for member in tar:
                reader = tar.extractfile(member) if _is_plain_file(member) else None
                if reader is not None:
                    state_files[member.name] = reader.read()
    except (tarfile.TarError, zlib.error, EOFError, OSError, ValueError, RecursionError) as error:
        raise InvalidInput(f"{problem}: {error}", _HINT) from error
    if DATABASE not in state_files:
        raise InvalidInput(f"{problem}: it has no {DATABASE}", _HINT)
    for name in state_files:
        is_below_a_file = any(str(parent) in state_files for parent in PurePosixPath(name).parents)
        is_safe_path = all(_PATH_COMPONENT.fullmatch(part) for part in name.split("/"))
        if is_below_a_file or not is_safe_path:
            raise InvalidInput(f"{problem}: it has a file with the invalid name {name!r:.200}", _HINT)
    return state_files
