"""Read files from a directory that another user may control, and may change while they are read."""

import errno
import hashlib
import os
import stat
from pathlib import Path
from typing import BinaryIO

from kubefort.errors import InvalidInput
from kubefort.system import files

CHUNK = 256 << 10
# O_PATH needs no permission to list a directory, but macOS lacks it.
_OPEN_DIRECTORY = getattr(os, "O_PATH", os.O_RDONLY) | os.O_DIRECTORY


def open_regular(directory: Path, name: str) -> BinaryIO:
    """Open the file at the relative path `name` for reading.

    Raises OSError if the path leaves `directory` or has a symbolic link, or if it names a FIFO, device or directory.
    """
    parts = name.split("/")
    has_invalid_part = any(part in ("", ".", "..") for part in parts)
    if "\0" in f"{directory}{name}" or has_invalid_part:
        raise OSError(errno.EINVAL, "invalid path", str(directory / name))
    *subdirectories, file_name = parts
    parent_fd = os.open(directory, _OPEN_DIRECTORY)
    try:
        # Descend one directory at a time, because O_NOFOLLOW applies only to the last part of a path.
        for subdirectory in subdirectories:
            outer_fd = parent_fd
            parent_fd = os.open(subdirectory, _OPEN_DIRECTORY | os.O_NOFOLLOW, dir_fd=outer_fd)
            os.close(outer_fd)
        # Opening a device can have side effects, so check first. The second check catches a file that was swapped.
        if stat.S_ISREG(os.lstat(file_name, dir_fd=parent_fd).st_mode):
            file_fd = os.open(file_name, os.O_RDONLY | os.O_NOFOLLOW | os.O_NONBLOCK | os.O_NOCTTY, dir_fd=parent_fd)
            if stat.S_ISREG(os.fstat(file_fd).st_mode):
                return os.fdopen(file_fd, "rb")
            os.close(file_fd)
    finally:
        os.close(parent_fd)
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
    digest = hashlib.sha256()
    with open_regular(directory, name) as reader, _open_copy(copy) as writer:
        actual_size = os.fstat(reader.fileno()).st_size
        if actual_size != size:
            raise InvalidInput(f"{name}: {actual_size} bytes, expected {size}")
        # The file may grow or shrink while it is read.
        remaining = size
        while remaining > 0:
            chunk = reader.read(min(CHUNK, remaining))
            if not chunk:
                break
            digest.update(chunk)
            writer.write(chunk)
            remaining -= len(chunk)
        if copy is not None:
            writer.flush()
            os.fsync(writer.fileno())
    if digest.hexdigest() != sha256:
        raise InvalidInput(f"{name}: checksum is {digest.hexdigest()}, expected {sha256}")


def _open_copy(copy: Path | None) -> BinaryIO:
    """Open the file `copy` for writing, or the null device if no copy is wanted."""
    if copy is None:
        return open(os.devnull, "wb")
    return files.open_large(copy)
