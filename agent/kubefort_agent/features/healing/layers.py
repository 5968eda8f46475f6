"""Compare the unpacked layer of a container image with its archive (OCI image specification, layer.md).

A tenant chooses the archive, so a child process reads it, with limited time and memory.
"""

import contextlib
import gzip
import hashlib
import io
import os
import resource
import stat
import tarfile
import zlib
from collections.abc import Iterator, Sequence
from compression import zstd
from pathlib import Path
from typing import IO, Any, NamedTuple

from kubefort.errors import TimedOut

from kubefort_agent.system.child_process import Child, serve

MAX_REMEMBERED = 10_000
"""The number of layers whose comparison is remembered."""
TIMEOUT_S = 300.0
MAX_MEMORY_BYTES = 1 << 30
_BLOCK = 1 << 20
_STAT_BLOCK_BYTES = 512
"""The unit of `st_blocks`."""
_ANY_EXECUTE_BIT = 0o111
_ZSTD_MAGIC = b"\x28\xb5\x2f\xfd"
_GZIP_MAGIC = b"\x1f\x8b"
_INTACT = ""
"""The child's verdict on a layer that matches its archive. Other verdicts are a difference, or None for unknown."""
_WHITEOUT = ".wh."
"""An entry with this prefix deletes the file of that name from the layers below."""


class LayerComparison(NamedTuple):
    """The result of comparing a layer's files with its archive.

    Attributes:
        is_conclusive: False if the archive's format is not supported, if the archive exceeds the limits, or if it is
            not the layer's. Nothing is then known about the files.
        difference: The first difference, if one was found.
    """

    is_conclusive: bool
    difference: str | None = None


class Comparer:
    """Compares layers, and remembers the intact ones until one of their files changes.

    `nice` is the priority of the work, from 0 to 19 (the lowest).
    """

    def __init__(self, nice: int = 0) -> None:
        self._child = Child(__name__, TIMEOUT_S)
        self._nice = nice
        self._intact_signatures: dict[Path, int] = {}
        self._unsupported: set[tuple[Path, str | None]] = set()

    async def compare(
        self, directory: Path, archive: Path, *, member: str | None = None, diff_id: str | None = None
    ) -> LayerComparison:
        """Compare the files in `directory` with a layer's archive. Raises KubefortError if a file cannot be read.

        The layer is `archive` itself, or its `member`. With `diff_id`, it must have that uncompressed digest.
        """
        key = (archive, member or diff_id)
        if key in self._unsupported:
            return LayerComparison(is_conclusive=False)
        if len(self._intact_signatures) + len(self._unsupported) >= MAX_REMEMBERED:
            # Most of these layers were deleted long ago. The others are compared once more.
            self._intact_signatures.clear()
            self._unsupported.clear()
        request = [self._nice, "compare", str(directory), str(archive), member or "", diff_id or ""]
        try:
            verdict, signature = await self._child.ask(request)
        except TimedOut:
            verdict = None
        # The verdict is None if no comparison was possible, _INTACT, or else the text of the first difference.
        if verdict is None:
            self._unsupported.add(key)
            return LayerComparison(is_conclusive=False)
        if verdict == _INTACT:
            self._intact_signatures[directory] = signature
            return LayerComparison(is_conclusive=True)
        return LayerComparison(is_conclusive=True, difference=str(verdict))

    async def is_known_intact(self, directory: Path) -> bool:
        """Return whether `compare` found the layer intact, and no file has changed since."""
        signature = self._intact_signatures.get(directory)
        if signature is None:
            return False
        return bool(signature == await self._child.ask([self._nice, "signature", str(directory)]))

    async def has_lost_data(self, directory: Path, recorded_bytes: int, *, certainly: bool = False) -> bool:
        """Return whether a layer shows signs of a power failure, without reading its archive.

        `recorded_bytes` is the disk space that the layer used when it was unpacked. An image can show the signs by
        intent, so a layer has `certainly` lost data only if it has also shrunk.
        """
        return bool(await self._child.ask([self._nice, "lost", str(directory), recorded_bytes, certainly]))


def chain_ids(diff_ids: Sequence[str]) -> list[str]:
    """Return the ID of each layer together with those below it (OCI image specification, config.md)."""
    chain: list[str] = []
    for diff_id in diff_ids:
        if chain:
            digest = hashlib.sha256(f"{chain[-1]} {diff_id}".encode()).hexdigest()
            chain.append(f"sha256:{digest}")
        else:
            chain.append(diff_id)
    return chain


class _HashingReader(io.RawIOBase):
    """Reads a layer without its compression, and hashes it."""

    def __init__(self, file: IO[bytes]) -> None:
        magic = file.read(4)
        file.seek(0)
        self._file: io.Reader[bytes] = file
        if magic == _ZSTD_MAGIC:
            self._file = zstd.ZstdFile(file)
        elif magic.startswith(_GZIP_MAGIC):
            self._file = gzip.GzipFile(fileobj=file)
        self._hash = hashlib.sha256()

    def read(self, size: int = -1) -> bytes:
        data = self._file.read(size)
        self._hash.update(data)
        return data

    def digest(self) -> str:
        """Read the rest of the layer, and return the digest of all of it."""
        while self.read(_BLOCK):
            pass
        return f"sha256:{self._hash.hexdigest()}"


class _CheckedEntry(NamedTuple):
    """An entry of a layer's archive, and how the unpacked file differs from it, if it does."""

    is_directory: bool
    problem: str | None


def _compare(directory: str, archive: str, member: str, diff_id: str) -> tuple[str | None, int]:
    """Return the verdict (see `_INTACT`) and the directory's signature. `member` and `diff_id` are empty if unset."""
    signature = _signature(directory)
    format_errors = (tarfile.TarError, gzip.BadGzipFile, zlib.error, zstd.ZstdError, EOFError, ValueError)
    try:
        entries, digest = _check_archive(directory, archive, member)
    except (*format_errors, MemoryError, RecursionError):  # such as an encrypted layer
        return None, signature
    if diff_id and diff_id != digest:  # any image can claim the diff ID of another one's layer
        return None, signature
    return _first_difference(entries) or _INTACT, signature


def _check_archive(directory: str, archive: str, member: str) -> tuple[dict[str, _CheckedEntry], str]:
    """Check each entry of a layer against `directory`. Return the results by path, and the layer's diff ID."""
    with contextlib.ExitStack() as stack:
        file: IO[bytes] = stack.enter_context(open(archive, "rb"))
        if member:
            outer_tar = stack.enter_context(tarfile.open(fileobj=file))
            file = outer_tar.extractfile(member) or file
        layer = _HashingReader(file)
        entries = {}
        with tarfile.open(fileobj=layer, mode="r|") as tar:
            for entry in tar:
                # A later entry replaces an earlier one with the same name.
                entries[_path(entry)] = _CheckedEntry(entry.isdir(), _entry_problem(directory, tar, entry))
        return entries, layer.digest()


def _first_difference(entries: dict[str, _CheckedEntry]) -> str | None:
    """Describe the first entry with a problem, other than those that the same layer deletes or replaces."""
    # At these paths, a file, a link or a whiteout has taken the place of any directory.
    not_directories = {path.replace(f"/{_WHITEOUT}", "/") for path, entry in entries.items() if not entry.is_directory}
    for path, entry in entries.items():
        if entry.problem is None:
            continue
        parent, _, name = path.rpartition("/")
        is_deleted = f"{parent}/{_WHITEOUT}{name}" in entries
        is_parent_replaced = any(str(ancestor) in not_directories for ancestor in Path(path).parents)
        if not is_deleted and not is_parent_replaced:
            return f"{path[-200:]!a} {entry.problem}"
    return None


def _path(entry: tarfile.TarInfo) -> str:
    return os.path.normpath(f"/{entry.name.lstrip('/')}")


def _entry_problem(directory: str, tar: tarfile.TarFile, entry: tarfile.TarInfo) -> str | None:
    """Describe how the unpacked file or symlink differs from its entry. Return None if it matches or is not checked."""
    path = os.path.realpath(directory) + _path(entry)
    parent, name = os.path.split(path)
    if not (entry.isreg() or entry.issym()) or name.startswith(_WHITEOUT):
        return None
    # An entry below a symlink was unpacked elsewhere, and the link must not lead this process out of the layer.
    if os.path.realpath(parent) != parent:
        return None
    try:
        status = os.lstat(path)
    except FileNotFoundError, NotADirectoryError:
        return "is missing"
    if entry.issym():
        is_same_link = stat.S_ISLNK(status.st_mode) and os.readlink(path) == entry.linkname
        return None if is_same_link else "is another link"
    if not stat.S_ISREG(status.st_mode) or status.st_size != entry.size:
        return f"has {status.st_size} bytes (expected {entry.size})"
    expected = tar.extractfile(entry)
    assert expected is not None
    with open(path, "rb") as file:
        while block := expected.read(_BLOCK):
            if block != file.read(len(block)):
                return "has other content"
    return None


def _walk(directory: str) -> Iterator[tuple[str, os.stat_result]]:
    for parent, directories, names in os.walk(directory):
        for name in (*directories, *names):
            with contextlib.suppress(FileNotFoundError):
                yield f"{parent}/{name}", os.lstat(f"{parent}/{name}")


def _signature(directory: str) -> int:
    """Return a number that changes whenever a file below the directory does."""
    return sum(status.st_ctime_ns + status.st_size for _, status in _walk(directory))


def _has_lost_data(directory: str, recorded_bytes: int, *, certainly: bool) -> bool:
    """Return whether a layer has an executable that is empty or all zeros, and uses less than `recorded_bytes`.

    An empty executable can be intended, which is why the layer must also have shrunk. One that is full of zeros is
    enough by itself, unless the caller asks whether data is `certainly` lost.
    """
    bytes_by_inode: dict[int, int] = {}
    has_blank_executable = False
    for path, status in _walk(directory):
        if status.st_ino in bytes_by_inode:  # a file can have many hard links
            continue
        bytes_by_inode[status.st_ino] = status.st_blocks * _STAT_BLOCK_BYTES
        is_executable = stat.S_ISREG(status.st_mode) and status.st_mode & _ANY_EXECUTE_BIT
        if is_executable and _is_all_zeros(path):
            is_full_of_zeros = status.st_size > 0  # otherwise it is empty
            if is_full_of_zeros and not certainly:
                return True
            has_blank_executable = True
    if not has_blank_executable:
        return False
    used_bytes = sum(bytes_by_inode.values()) + os.stat(directory).st_blocks * _STAT_BLOCK_BYTES
    return used_bytes < recorded_bytes


def _is_all_zeros(path: str) -> bool:
    """Return whether a file is empty or has only zeros."""
    # Zeros at the start are not enough: a disk image has them, and may be marked as executable.
    with open(path, "rb") as file:
        while block := file.read(4096):
            if block.strip(b"\0"):
                return False
    return True


def _answer(request: list[Any]) -> Any:
    """Answer a request of a Comparer, in the child process."""
    wanted_nice, name, *arguments = request
    current_nice = os.nice(0)
    os.nice(max(0, wanted_nice - current_nice))  # the I/O priority follows
    if name == "compare":
        return _compare(*arguments)
    if name == "signature":
        return _signature(*arguments)
    directory, recorded_bytes, certainly = arguments
    return _has_lost_data(directory, recorded_bytes, certainly=certainly)


if __name__ == "__main__":
    resource.setrlimit(resource.RLIMIT_DATA, (MAX_MEMORY_BYTES, MAX_MEMORY_BYTES))
    serve(_answer)
