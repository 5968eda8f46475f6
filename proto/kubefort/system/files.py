"""The one place that writes files: whole or not at all, also through a power cut; and what they hold, as a digest."""

from __future__ import annotations

import contextlib
import hashlib
import itertools
import os
import tempfile
from pathlib import Path


def sha256(path: Path) -> str:
    """SHA-256 of a file in hexadecimal, read in pieces."""
    digest = hashlib.sha256()
    with path.open("rb") as file:
        while piece := file.read(1 << 20):
            digest.update(piece)
    return digest.hexdigest()


def sync_directory(directory: Path) -> None:
    """Make names in `folder` durable (fsync of the folder)."""
    descriptor = os.open(directory, os.O_RDONLY | os.O_DIRECTORY)
    try:
        os.fsync(descriptor)
    finally:
        os.close(descriptor)


def make_directory(directory: Path, mode: int = 0o755) -> None:
    """Make `folder` and what is missing above it, durably; an existing folder keeps its mode."""
    if directory.is_dir():
        return
    if directory.parent != directory:
        make_directory(directory.parent)
    with contextlib.suppress(FileExistsError):
        directory.mkdir(mode=mode)
    sync_directory(directory.parent)


def write(path: Path, content: bytes | str, mode: int = 0o644, owner: tuple[int, int] | None = None) -> None:
    """Write a file durably: dot-prefixed temporary file beside it, fsync, rename, fsync of the folder.

    The name begins with a dot because kubelet reads every other name in its manifest folder. `mode` holds whatever the
    umask is; `owner` is (uid, gid).
    """
    data = content.encode() if isinstance(content, str) else content
    make_directory(path.parent)
    descriptor, name = tempfile.mkstemp(prefix=f".{path.name}.", suffix=".tmp", dir=path.parent)
    temporary = Path(name)
    try:
        with os.fdopen(descriptor, "wb") as file:
            os.fchmod(file.fileno(), mode)
            if owner is not None:
                os.fchown(file.fileno(), *owner)
            file.write(data)
            file.flush()
            os.fsync(file.fileno())
        os.replace(temporary, path)
    except BaseException:
        with contextlib.suppress(FileNotFoundError):
            temporary.unlink()
        raise
    sync_directory(path.parent)


def link(path: Path, target: str) -> None:
    """Make `path` a symbolic link to `target`, replacing atomically what was there, durably."""
    make_directory(path.parent)
    temporary = path.parent / f".{path.name}.{os.getpid()}.tmp"
    with contextlib.suppress(FileNotFoundError):
        temporary.unlink()
    temporary.symlink_to(target)
    os.replace(temporary, path)
    sync_directory(path.parent)


def link_or_copy(source: Path, path: Path) -> None:
    """Give a durable file a second name; on another file system, a copy."""
    make_directory(path.parent)
    path.unlink(missing_ok=True)
    try:
        os.link(source, path)
    except OSError:
        write(path, source.read_bytes(), 0o600)
    sync_directory(path.parent)


def set_aside(path: Path, name: str) -> Path:
    """Rename a file or directory durably to `name` in the same directory, and return the new path.

    Nothing is overwritten: if `name` exists, the first free one of `name`.2, `name`.3, ... is used.
    """
    names = (path.with_name(name if number == 1 else f"{name}.{number}") for number in itertools.count(1))
    target = next(each for each in names if not os.path.lexists(each))
    os.replace(path, target)
    sync_directory(path.parent)
    return target


def remove(path: Path) -> bool:
    """Remove a file or a link durably; True when there was one."""
    try:
        path.unlink()
    except FileNotFoundError:
        return False
    sync_directory(path.parent)
    return True
