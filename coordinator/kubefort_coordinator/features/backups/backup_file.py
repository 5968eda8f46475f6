"""The one file format of etcd snapshots and backups: a tar archive with one or both of two encrypted members.

SNAPSHOT is the etcd data, encrypted with the coordinator's snapshot key. STATE makes the file a backup. It has the
coordinator's state and keys, including the snapshot key, and is encrypted with a secret of the operator's. Only STATE
is held in memory. All functions block.
"""

from __future__ import annotations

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
from kubefort.system import files, paths

from kubefort_coordinator.core.artifacts.uploads import UPLOADS
from kubefort_coordinator.core.state.audit import SPOOL
from kubefort_coordinator.core.state.records.access import Records
from kubefort_coordinator.core.state.store.sqlite import SqliteStore, copy_database
from kubefort_coordinator.core.util import encryption
from kubefort_coordinator.features.addons.helm import WORKSPACE
from kubefort_coordinator.features.backups import backup_coverage
from kubefort_coordinator.features.backups.records import SnapshotRecord

STATE = "state.tar.gz.age"
SNAPSHOT = "etcd.db.gz.age"
SNAPSHOT_RECORD = "snapshot.json"
"""The file in STATE that describes SNAPSHOT. Its checksum of the etcd data ties the two members together."""
RECORD = paths.DATABASE.name
REPLICA = paths.REPLICA.name
MIGRATED = f"{RECORD}.migrated"
"""The state that a newer coordinator wrote before its self-upgrade was rolled back."""
MAX_BYTES = 1 << 30
"""The size of the files in STATE together. The state of thousands of hosts takes a small part of this."""

_TEMPORARY = ".backup-"
_EXCLUDED = {
    *(
        paths.BEFORE_MIGRATION.name,
        MIGRATED,
        "bundles",
        "packages",
        "snapshots",
        UPLOADS,
        SPOOL,
        WORKSPACE,
        restore.PLAN,
    ),
    *(a + b for a in (RECORD, REPLICA) for b in ("", "-wal", "-shm")),
}
_NAME = re.compile(r"(?!\.\.?\Z)[^\0]{1,200}")
_HINT = "use a file from `kfctl backup`, or a snapshot of a cluster that sets etcdSnapshots.recipients"


def write(target: Path, snapshot: Path | None, state: bytes = b"") -> None:
    """Write a file atomically and durably, from a file with the content of SNAPSHOT and the content of STATE."""
    files.make_directory(target.parent)
    descriptor, temporary = tempfile.mkstemp(dir=target.parent, prefix=f".{target.name}.", suffix=".tmp")
    try:
        with files.open_large(descriptor) as file:
            with tarfile.open(fileobj=file, mode="w") as tar:
                if state:
                    _add(tar, STATE, len(state), io.BytesIO(state))
                if snapshot is not None:
                    with snapshot.open("rb") as reader:
                        _add(tar, SNAPSHOT, snapshot.stat().st_size, reader)
            file.flush()
            os.fsync(file.fileno())
        os.replace(temporary, target)
    finally:
        Path(temporary).unlink(missing_ok=True)
    files.sync_directory(target.parent)


def _add(tar: tarfile.TarFile, name: str, size: int, content: IO[bytes]) -> None:
    info = tarfile.TarInfo(name)
    info.size = size
    info.mode = 0o600
    info.mtime = int(time.time())
    tar.addfile(info, content)


def is_own(file: Path) -> bool:
    """Return whether a file starts like one in this format. A tar header starts with the member's name."""
    with file.open("rb") as reader:
        return reader.read(100).partition(b"\0")[0] in (STATE.encode(), SNAPSHOT.encode())


@contextlib.contextmanager
def _member(file: Path, name: str, what: str) -> Iterator[IO[bytes]]:
    try:
        with tarfile.open(file, "r:") as tar:
            found = next((each for each in tar if each.name == name and each.isreg() and not each.issparse()), None)
            if found is None or (content := tar.extractfile(found)) is None:
                raise InvalidInput(f"{file} contains no {what}", _HINT)
            yield content
    except (tarfile.TarError, ValueError) as error:
        raise InvalidInput(f"{file} is damaged, or is not a backup or snapshot: {error}", _HINT) from error
    except OSError as error:
        raise InvalidInput(f"cannot read the {what} in {file}: {describe(error)}", _HINT) from error


def copy_snapshot(file: Path, target: Path) -> None:
    """Copy the content of SNAPSHOT to `target`. Raises InvalidInput."""
    with _member(file, SNAPSHOT, "etcd snapshot") as reader, files.open_large(target) as writer:
        shutil.copyfileobj(reader, writer)


def decrypt_snapshot(file: Path, target: Path, key: str) -> None:
    """Write the etcd data in `file` to `target`. Raises KubefortError if it is damaged or has another key."""
    encrypted = target.with_name(SNAPSHOT)
    try:
        copy_snapshot(file, encrypted)
        encryption.decrypt_file(encrypted, target, key)
    finally:
        encrypted.unlink(missing_ok=True)


def database(directory: Path) -> Path:
    """Return the database of the coordinator in `directory`. Raises KubefortError if there is none."""
    found = next((directory / name for name in (RECORD, REPLICA) if (directory / name).exists()), None)
    if found is None:
        raise KubefortError(f"no coordinator state found in {directory}", "run this command on the coordinator host")
    return found


@contextlib.contextmanager
def opened(directory: Path, content: bytes) -> Iterator[SqliteStore]:
    """Yield a store on a temporary file in `directory` with the `content` of a database."""
    with tempfile.TemporaryDirectory(dir=directory, prefix=_TEMPORARY) as temporary:
        files.write(Path(temporary) / RECORD, content, 0o600)
        with contextlib.closing(SqliteStore(Path(temporary) / RECORD)) as store:
            yield store


def contents(directory: Path, snapshot: SnapshotRecord | None = None) -> dict[str, bytes]:
    """Return the files for STATE of a coordinator, running or not. One of them is the receipt of this backup."""
    record = database(directory)
    # Keys can be added or removed meanwhile. Read them before and after the database, to get every key it refers to.
    found = dict(_files(directory))
    found[RECORD] = copy_database(record)
    found |= {name: content for name, content in _files(directory) if name not in found}
    with opened(directory, found[RECORD]) as store:
        found[backup_coverage.RECEIPT] = document.encode(backup_coverage.receipt(found, Records(store), time.time()))
    return found | ({SNAPSHOT_RECORD: document.encode(snapshot)} if snapshot else {})


def _files(directory: Path) -> Iterator[tuple[str, bytes]]:
    for top in directory.iterdir():
        if top.name not in _EXCLUDED and not top.name.startswith(_TEMPORARY):
            for path in (top, *top.rglob("*")):
                relative = path.relative_to(directory)
                if not _EXCLUDED & set(relative.parts) and path.is_file():
                    with contextlib.suppress(FileNotFoundError):
                        yield relative.as_posix(), path.read_bytes()


def keep_receipt(directory: Path, found: Mapping[str, bytes]) -> None:
    """Record that a backup with the files `found` was stored."""
    files.write(directory / backup_coverage.RECEIPT, found[backup_coverage.RECEIPT], 0o600)


def archive(found: Mapping[str, bytes]) -> bytes:
    """Return the content of STATE before it is encrypted."""
    packed = io.BytesIO()
    with tarfile.open(fileobj=packed, mode="w:gz") as tar:
        for name, content in sorted(found.items()):
            _add(tar, name, len(content), io.BytesIO(content))
    return packed.getvalue()


def read_state(file: Path, secret: str) -> dict[str, bytes]:
    """Return the files in STATE. `secret` is the passphrase or an age private key. Raises InvalidInput."""
    with _member(file, STATE, "coordinator state") as reader:
        encrypted = reader.read(MAX_BYTES)
    return members(encryption.decrypt(encrypted, secret))


def state_end(header: bytes, name: str) -> int:
    """Return how many bytes `read_state` needs of the file `name`, given its first tar block. Raises InvalidInput."""
    with contextlib.suppress(tarfile.TarError, ValueError):
        if (first := tarfile.TarInfo.frombuf(header, "utf-8", "replace")).name == STATE:
            return len(header) + min(max(first.size, 0), MAX_BYTES)
    raise InvalidInput(f"{name} contains no coordinator state", _HINT)


def members(packed: bytes) -> dict[str, bytes]:
    """Reverse `archive`. Raises InvalidInput unless all files can be written."""
    problem = "the file is not a backup"
    found: dict[str, bytes] = {}
    try:
        with gzip.open(io.BytesIO(packed)) as stream:
            plain = stream.read(MAX_BYTES + 1)  # reading to the end also verifies the checksum
        if len(plain) > MAX_BYTES:
            raise InvalidInput(f"{problem}: it contains more than {MAX_BYTES >> 20} MiB", _HINT)
        with tarfile.open(fileobj=io.BytesIO(plain), mode="r:") as tar:
            for each in tar:
                if each.isreg() and not each.issparse() and (content := tar.extractfile(each)):
                    found[each.name] = content.read()
    except (tarfile.TarError, zlib.error, EOFError, OSError, ValueError, RecursionError) as error:
        raise InvalidInput(f"{problem}: {error}", _HINT) from error
    if RECORD not in found:
        raise InvalidInput(f"{problem}: it has no {RECORD}", _HINT)
    for name in found:
        is_below_a_file = any(str(parent) in found for parent in PurePosixPath(name).parents)
        if is_below_a_file or not all(_NAME.fullmatch(part) for part in name.split("/")):
            raise InvalidInput(f"{problem}: it has a file with the invalid name {name!r:.200}", _HINT)
    return found
