"""Compare the unpacked layer of a container image with its archive (OCI image specification, layer.md).

A tenant chooses the archive, so a child process reads it, with limited time and memory.
"""

from __future__ import annotations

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
from pathlib import Path
from typing import IO, Any

from kubefort.errors import TimedOut

from kubefort_agent.system.child_process import Child, serve

TIMEOUT_S = 300.0
MAX_MEMORY_BYTES = 1 << 30
_BLOCK = 1 << 20


class Comparer:
    """Compares layers, and remembers the intact ones until one of their files changes.

    `nice` is the priority of the work, from 0 to 19 (the lowest).
    """

    def __init__(self, nice: int = 0) -> None:
        self._child = Child(__name__, TIMEOUT_S)
        self._nice = nice
        self._intact: dict[Path, int] = {}
        self._unsupported: set[tuple[Path, str]] = set()

    async def difference(self, directory: Path, archive: Path, *, member: str = "", diff_id: str = "") -> str | None:
        """Return the first difference, "" if there is none, or None if the archive cannot tell.

        The layer is `archive` itself, or its `member`. It cannot tell if its format is not supported, if it exceeds the
        limits, or if its uncompressed digest is not `diff_id`. Raises KubefortError if a file cannot be read.
        """
        found = None
        key = (archive, member or diff_id)
        if key not in self._unsupported:
            with contextlib.suppress(TimedOut):
                request = [self._nice, "compare", str(directory), str(archive), member, diff_id]
                found, signature = await self._child.ask(request)
        if found is None:
            self._unsupported.add(key)
        if found == "":
            self._intact[directory] = signature
        return None if found is None else str(found)

    async def is_known_intact(self, directory: Path) -> bool:
        """Return whether `difference` found none, and no file has changed since."""
        known = self._intact.get(directory)
        return known is not None and known == await self._child.ask([self._nice, "signature", str(directory)])

    async def has_lost_data(self, directory: Path, recorded_bytes: int, *, certainly: bool = False) -> bool:
        """Return whether a layer shows signs of a power failure, without reading its archive.

        `recorded_bytes` is the disk space that the layer used when it was unpacked. An image can show the signs by
        intent, so a layer has `certainly` lost data only if it has also shrunk.
        """
        return bool(await self._child.ask([self._nice, "lost", str(directory), recorded_bytes, certainly]))


def chain_ids(diff_ids: Sequence[str]) -> list[str]:
    """Return the ID of each layer together with those below it (OCI image specification, config.md)."""
    chain: list[str] = []
    for each in diff_ids:
        chain.append(f"sha256:{hashlib.sha256(f'{chain[-1]} {each}'.encode()).hexdigest()}" if chain else each)
    return chain


class _Hashing(io.RawIOBase):
    """Reads a layer without its compression, and hashes it."""

    def __init__(self, file: IO[bytes]) -> None:
        import zstandard  # only the child process needs it

        magic = file.read(4)
        file.seek(0)
        if magic == zstandard.FRAME_HEADER:
            file = zstandard.ZstdDecompressor().stream_reader(file, read_across_frames=True)
        self._file = gzip.GzipFile(fileobj=file) if magic[:2] == b"\x1f\x8b" else file
        self._hash = hashlib.sha256()

    def read(self, size: int = -1) -> bytes:
        self._hash.update(data := self._file.read(size))
        return data

    def digest(self) -> str:
        while self.read(_BLOCK):
            pass
        return f"sha256:{self._hash.hexdigest()}"


def _compare(directory: str, archive: str, member: str, diff_id: str) -> tuple[str | None, int]:
    from zstandard import ZstdError

    signature = _signature(directory)
    try:
        with contextlib.ExitStack() as stack:
            file: IO[bytes] = stack.enter_context(open(archive, "rb"))
            if member:
                file = stack.enter_context(tarfile.open(fileobj=file)).extractfile(member) or file
            with tarfile.open(fileobj=(layer := _Hashing(file)), mode="r|") as tar:
                # A later entry replaces an earlier one with the same name.
                found = {_path(each): (each.isdir(), _differs(directory, tar, each)) for each in tar}
            if diff_id not in ("", layer.digest()):  # any image can claim the diff ID of another one's layer
                return None, signature
    except (
        tarfile.TarError,
        gzip.BadGzipFile,
        zlib.error,
        ZstdError,
        EOFError,
        ValueError,
        MemoryError,
        RecursionError,
    ):
        return None, signature  # such as an encrypted layer
    replaced = {name.replace("/.wh.", "/") for name, (is_directory, _) in found.items() if not is_directory}
    for name, (_, problem) in found.items():
        parent, _, base = name.rpartition("/")
        if problem and f"{parent}/.wh.{base}" not in found and replaced.isdisjoint(map(str, Path(name).parents)):
            return f"{name[-200:]!a} {problem}", signature
    return "", signature


def _path(entry: tarfile.TarInfo) -> str:
    return os.path.normpath(f"/{entry.name.lstrip('/')}")


def _differs(directory: str, tar: tarfile.TarFile, entry: tarfile.TarInfo) -> str:
    path = os.path.realpath(directory) + _path(entry)
    parent, name = os.path.split(path)
    # An entry below a symlink was unpacked elsewhere, and the link must not lead this process out of the layer.
    if not (entry.isreg() or entry.issym()) or name.startswith(".wh.") or os.path.realpath(parent) != parent:
        return ""
    try:
        found = os.lstat(path)
    except (FileNotFoundError, NotADirectoryError):
        return "is missing"
    if entry.issym():
        return "" if stat.S_ISLNK(found.st_mode) and os.readlink(path) == entry.linkname else "is another link"
    if not stat.S_ISREG(found.st_mode) or found.st_size != entry.size:
        return f"has {found.st_size} bytes (expected {entry.size})"
    expected = tar.extractfile(entry)
    assert expected is not None
    with open(path, "rb") as file:
        while block := expected.read(_BLOCK):
            if block != file.read(len(block)):
                return "has other content"
    return ""


def _entries(directory: str) -> Iterator[tuple[str, os.stat_result]]:
    for parent, directories, names in os.walk(directory):
        for name in (*directories, *names):
            with contextlib.suppress(FileNotFoundError):
                yield f"{parent}/{name}", os.lstat(f"{parent}/{name}")


def _signature(directory: str) -> int:
    return sum(each.st_ctime_ns + each.st_size for _, each in _entries(directory))


def _has_lost_data(directory: str, recorded_bytes: int, certainly: bool) -> bool:
    """An empty executable can be intended, so it counts only if the layer has also shrunk."""
    used = dict[int, int]()
    has_empty = False
    for path, each in _entries(directory):
        is_new, used[each.st_ino] = each.st_ino not in used, 512 * each.st_blocks  # a file can have many hard links
        if is_new and stat.S_ISREG(each.st_mode) and each.st_mode & 0o111:
            is_blank = _is_all_zeros(path)
            has_empty |= is_blank
            if is_blank and each.st_size and not certainly:
                return True
    return has_empty and sum(used.values()) + 512 * os.stat(directory).st_blocks < recorded_bytes


def _is_all_zeros(path: str) -> bool:
    """Zeros at the start are not enough: a disk image has them, and may be marked as executable."""
    with open(path, "rb") as file:
        return not any(block.strip(b"\0") for block in iter(lambda: file.read(4096), b""))


def _answer(requests: list[Any]) -> list[Any]:
    functions: dict[str, Any] = {"compare": _compare, "signature": _signature, "lost": _has_lost_data}
    os.nice(max(0, requests[0][0] - os.nice(0)))  # the I/O priority follows
    return [functions[name](*arguments) for _, name, *arguments in requests]


if __name__ == "__main__":
    resource.setrlimit(resource.RLIMIT_DATA, (MAX_MEMORY_BYTES, MAX_MEMORY_BYTES))
    serve(_answer)
