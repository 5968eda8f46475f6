"""Atomic, durable file operations that survive a power failure. All file writes go through this module."""

import contextlib
import io
import os
import re
import stat
import sys
import tempfile  # not lazily: a process that has dropped its privileges may be unable to import it
from pathlib import Path
from typing import Any
lazy import hashlib
lazy import json

from kubefort.system import file_status

SELINUX = "security.selinux"
SYNC_BYTES = 4 << 20
"""Large files are synced in steps of this size. etcd's own syncs wait behind ours if the disk is the same, and a leader
that waits for a second is replaced, which fails the requests in progress."""


def selinux_label(path: Path) -> bytes | None:
    """Return the SELinux label of a file, or None if the file is missing or has no label."""
    if sys.platform != "linux":  # kfctl also runs on macOS
        return None
    try:
        return os.getxattr(path, SELINUX)
    except OSError:
        return None


def text_or_empty(path: Path, ignore: type[OSError] = OSError) -> str:
    """Return the text of a file with invalid bytes replaced, or "" if reading it raises `ignore`."""
    try:
        return path.read_text(errors="replace")
    except ignore:
        return ""


def sha256(path: Path) -> str:
    """Return the SHA-256 of a file in hexadecimal, reading it in chunks."""
    with path.open("rb") as file:
        return hashlib.file_digest(file, "sha256").hexdigest()


def is_torn(content: bytes) -> bool:
    """Return whether a text file shows the marks of a lost write: it is empty, has zeros, or is partial PEM or JSON."""
    if not content or b"\0" in content:
        return True
    is_json = content.startswith((b"{", b"["))
    if not is_json:
        pem_starts = content.count(b"-----BEGIN ")
        pem_ends = len(re.findall(rb"-----END [\w ]+-----", content))
        return pem_starts > pem_ends
    try:
        json.loads(content)
    except ValueError, RecursionError:
        return True
    return False


def sync_directory(directory: Path) -> None:
    """Call fsync on `directory` to make its entries durable."""
    descriptor = os.open(directory, os.O_RDONLY | os.O_DIRECTORY)
    try:
        os.fsync(descriptor)
    finally:
        os.close(descriptor)


def make_directory(directory: Path, mode: int = 0o755) -> None:
    """Create `directory` and its missing parents durably. An existing directory keeps its mode."""
    if file_status.is_dir(directory):
        return
    if directory.parent != directory:
        make_directory(directory.parent)
    with contextlib.suppress(FileExistsError):
        directory.mkdir(mode=mode)
    sync_directory(directory.parent)


def write(path: Path, content: bytes | str, mode: int = 0o644, owner: tuple[int, int] | None = None) -> None:
    """Write a file atomically and durably: write a temporary file, fsync it, rename it, and fsync the directory.

    The temporary name starts with a dot because kubelet reads all other files in its manifest directory. `mode` is
    applied regardless of the umask. `owner` is (uid, gid). A replaced file keeps its SELinux label.
    """
    data = content.encode() if isinstance(content, str) else content
    make_directory(path.parent)
    descriptor, name = tempfile.mkstemp(prefix=f".{path.name}.", suffix=".tmp", dir=path.parent)
    temporary = Path(name)
    try:
        with open_large(descriptor) as file:
            os.fchmod(file.fileno(), mode)
            if owner is not None:
                os.fchown(file.fileno(), *owner)
            label = selinux_label(path)
            if label and sys.platform == "linux":
                with contextlib.suppress(OSError):  # some file systems have one fixed label
                    os.setxattr(file.fileno(), SELINUX, label)
            file.write(data)
            file.flush()
            os.fsync(file.fileno())
        os.replace(temporary, path)
    except BaseException:
        with contextlib.suppress(FileNotFoundError):
            temporary.unlink()
        raise
    sync_directory(path.parent)


def is_sync_due(written: int, position: int) -> bool:
    """Return whether a write of `written` bytes that ended at `position` has completed a step of SYNC_BYTES."""
    return position % SYNC_BYTES < written


class _SyncedInSteps(io.FileIO):
    """A file that calls fsync after every SYNC_BYTES that are written to it."""

    def write(self, data: Any, /) -> int:
        """Write no further than the next multiple of SYNC_BYTES, and return the number of bytes written.

        BufferedWriter passes the rest again. After an error it passes all of `data` again, so the sync comes first.
        """
        full_steps, bytes_in_step = divmod(self.tell(), SYNC_BYTES)
        if full_steps > 0 and bytes_in_step == 0:
            os.fsync(self.fileno())
        return super().write(memoryview(data)[: SYNC_BYTES - bytes_in_step])


def open_large(file: Path | int, mode: str = "wb") -> io.BufferedWriter:
    """Open a path or descriptor for writing. A write blocks for a sync every SYNC_BYTES; the caller syncs the rest."""
    return io.BufferedWriter(_SyncedInSteps(file if isinstance(file, int) else str(file), mode))


def copy_of(path: Path) -> Path:
    """Return where `write_twice` keeps the second copy of a file."""
    return path.with_name(f"{path.name}.copy")


def write_twice(path: Path, content: bytes, mode: int) -> None:
    """Write a text file, and first a copy for `repair_from_copy`, so that the copy is never the older one."""
    write(copy_of(path), content, mode)
    write(path, content, mode)


def repair_from_copy(path: Path) -> bool:
    """Restore a torn file from its copy, and return whether that was done. Otherwise make the copy match the file."""
    copy = copy_of(path)
    if not file_status.exists(path):
        remove(copy)
        return False
    content = path.read_bytes()
    copy_content = copy.read_bytes() if file_status.exists(copy) else b""
    if not is_torn(content):
        if copy_content != content:
            write(copy, content, 0o600)
        return False
    if is_torn(copy_content):  # a missing copy is empty, and so counts as torn
        return False
    write(path, copy_content, 0o600)
    return True


def rewrite(path: Path, content: bytes, mode: int = 0o644) -> None:
    """Replace the content of someone else's file like `write`, but keep its mode, its owner and symlinks to it.

    `mode` applies only if the file does not exist.
    """
    real_path = path.resolve()
    try:
        status = real_path.stat()
    except FileNotFoundError:
        write(real_path, content, mode)
    else:
        write(real_path, content, stat.S_IMODE(status.st_mode), owner=(status.st_uid, status.st_gid))


def link(path: Path, target: str) -> None:
    """Make `path` a symbolic link to `target` atomically and durably, replacing any existing file."""
    make_directory(path.parent)
    temporary = path.parent / f".{path.name}.{os.getpid()}.tmp"
    with contextlib.suppress(FileNotFoundError):
        temporary.unlink()
    temporary.symlink_to(target)
    os.replace(temporary, path)
    sync_directory(path.parent)


def link_or_copy(source: Path, path: Path) -> None:
    """Hard-link the durable file `source` to `path`, or copy it if they are on different file systems."""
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
    target = path.with_name(name)
    number = 1
    while file_status.is_taken(target):
        number += 1
        target = path.with_name(f"{name}.{number}")
    os.replace(path, target)
    sync_directory(path.parent)
    return target


def move(path: Path, target: Path) -> None:
    """Rename a file or directory durably within one file system, and create the missing parents of `target`."""
    make_directory(target.parent)
    os.replace(path, target)
    sync_directory(target.parent)
    sync_directory(path.parent)


def visible(directory: Path) -> list[str]:
    """Return the sorted names in a directory, without dot files and lost+found, which the kubelet and etcd ignore."""
    if not file_status.is_dir(directory):
        return []
    names = [path.name for path in directory.iterdir()]
    return sorted(name for name in names if not name.startswith(".") and name != "lost+found")


def remove(path: Path) -> bool:
    """Remove a file or link durably. Return whether it existed."""
    try:
        path.unlink()
    except FileNotFoundError:
        return False
    sync_directory(path.parent)
    return True
