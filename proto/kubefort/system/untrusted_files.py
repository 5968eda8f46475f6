"""Read files from a directory that another user may control, and may change while they are read."""

from __future__ import annotations

import errno
import hashlib
import os
import stat
from pathlib import Path
from typing import BinaryIO

from kubefort.errors import InvalidInput
from kubefort.system import files

CHUNK = 256 << 10


def open_regular(directory: Path, name: str) -> BinaryIO:
    """Open the file at the relative path `name` for reading.

    Raises OSError if the path leaves `directory` or has a symbolic link, or if it names a FIFO, device or directory.
    """
    *parents, last = parts = name.split("/")
    if "\0" in f"{directory}{name}" or {"", ".", ".."} & set(parts):
        raise OSError(errno.EINVAL, "invalid path", str(directory / name))
    current = os.open(directory, os.O_PATH | os.O_DIRECTORY)
    try:
        for parent in parents:
            previous, current = current, os.open(parent, os.O_PATH | os.O_DIRECTORY | os.O_NOFOLLOW, dir_fd=current)
            os.close(previous)
        # Opening a device can have side effects, so check first. The second check catches a file that was swapped.
        if stat.S_ISREG(os.lstat(last, dir_fd=current).st_mode):
            opened = os.open(last, os.O_RDONLY | os.O_NOFOLLOW | os.O_NONBLOCK | os.O_NOCTTY, dir_fd=current)
            if stat.S_ISREG(os.fstat(opened).st_mode):
                return os.fdopen(opened, "rb")
            os.close(opened)
    finally:
        os.close(current)
    raise OSError(errno.EINVAL, "not a regular file (symbolic links are not followed)", str(directory / name))


def read(directory: Path, name: str, limit: int) -> bytes:
    """Return a file's content. Raises OSError like `open_regular`, and if the file has more than `limit` bytes."""
    with open_regular(directory, name) as file:
        content = file.read(limit + 1)
    if len(content) > limit:
        raise OSError(errno.EFBIG, f"larger than {limit} bytes", str(directory / name))
    return content


def verify(directory: Path, name: str, sha256: str, size: int, copy: Path | None = None) -> None:
    """Raise InvalidInput unless a file has this checksum and size. Raises OSError like `open_regular`.

    The bytes that are hashed are also written durably to `copy`. The caller removes that file after an error.
    """
    with open_regular(directory, name) as reader, files.open_large(copy) if copy else open(os.devnull, "wb") as writer:
        digest = hashlib.sha256()
        found = os.fstat(reader.fileno()).st_size
        if found != size:
            raise InvalidInput(f"{name}: {found} bytes, expected {size}")
        while size and (chunk := reader.read(min(CHUNK, size))):
            digest.update(chunk)
            writer.write(chunk)
            size -= len(chunk)
        if copy is not None:
            writer.flush()
            os.fsync(writer.fileno())
    if digest.hexdigest() != sha256:
        raise InvalidInput(f"{name}: checksum is {digest.hexdigest()}, expected {sha256}")
