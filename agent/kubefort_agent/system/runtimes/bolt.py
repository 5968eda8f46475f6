"""Read a bbolt database, the format of containerd's and Docker's records, without its lock.

A file is a sequence of pages. Pages 0 and 1 take turns to name the root of a B+ tree, whose leaves hold values and
nested buckets. A commit never overwrites a page of the current tree (go.etcd.io/bbolt, internal/common).
"""

from __future__ import annotations

import mmap
import struct
from collections.abc import Iterator
from pathlib import Path
from typing import Any, NamedTuple

from kubefort.errors import InvalidInput, Unavailable

Bucket = dict[str, Any]
"""Key → bytes, or a nested Bucket."""

MAX_VALUE_BYTES = 1024
"""Longer values, such as the specs of containers, are left out."""

_HEADER = struct.Struct("=QHHI")
_META = struct.Struct("=IIIIQQQQQQ")
_BRANCH_ELEMENT = struct.Struct("=IIQ")
_LEAF_ELEMENT = struct.Struct("=IIII")
_BUCKET = struct.Struct("=QQ")
_MAGIC = 0xED0CDAED
_NO_FREELIST = 2**64 - 1
_BRANCH = 0x01
_LEAF = 0x02
_FREELIST = 0x10
_ATTEMPTS = 5


class Damaged(InvalidInput):
    """The file at `path` could be read, but is not a valid database."""

    def __init__(self, path: Path, problem: str) -> None:
        super().__init__(problem)
        self.path = path


class _Meta(NamedTuple):
    transaction: int
    page_size: int
    root: int
    freelist: int
    pages: int


def read(path: Path) -> Bucket:
    """Return the content of a database. As in bbolt, a missing or empty file is a new database.

    Raises Damaged, OSError, or Unavailable if the file changed during every attempt.
    """
    if not path.exists():
        return {}
    with path.open("rb", buffering=0) as file:
        for _ in range(_ATTEMPTS):
            file.seek(0)
            data = file.readall()
            file.seek(0)
            if data.startswith(file.read(2 * mmap.PAGESIZE)):  # no commit has happened meanwhile
                try:
                    return _Tree(data).content() if data else {}
                except (ValueError, struct.error, RecursionError) as error:
                    raise Damaged(path, str(error)) from error
    raise Unavailable(f"cannot read {path}: it changes too often")


def read_bucket(path: Path, name: str) -> Bucket:
    """Return one top-level bucket of a database of any size that nothing writes to. Raises Damaged or OSError."""
    with path.open("rb") as file:
        try:
            return at(_Tree(mmap.mmap(file.fileno(), 0, access=mmap.ACCESS_READ)).content(name), name)
        except (ValueError, struct.error, RecursionError) as error:
            raise Damaged(path, str(error)) from error


def at(bucket: Bucket, *keys: str) -> Bucket:
    """Return a nested bucket, or an empty one if it does not exist."""
    for key in keys:
        bucket = found if isinstance(found := bucket.get(key), dict) else {}
    return bucket


def text(bucket: Bucket, key: str) -> str:
    """Return a value as text, or "" if it does not exist."""
    return found.decode(errors="replace") if isinstance(found := bucket.get(key), bytes) else ""


def number(bucket: Bucket, key: str) -> int:
    """Return a value that Go's binary.PutUvarint wrote, or 0 if it does not exist."""
    return sum((byte & 0x7F) << 7 * position for position, byte in enumerate(bucket.get(key, b"")))


class _Tree:
    """Raises ValueError or struct.error for an invalid structure."""

    def __init__(self, data: bytes | mmap.mmap) -> None:
        self._data = memoryview(data)
        self._seen = set[int]()
        first = self._meta_at(0)
        valid = [each for each in (first, self._meta_at(first.page_size if first else mmap.PAGESIZE)) if each]
        if not valid:
            raise ValueError("it has no valid header")
        self._meta = max(valid)

    def content(self, only: str = "") -> Bucket:
        if self._meta.freelist != _NO_FREELIST and _HEADER.unpack_from(self._page(self._meta.freelist))[1] != _FREELIST:
            raise ValueError("its list of free pages is invalid")
        return dict(self._entries(self._page(self._meta.root), only))

    def _meta_at(self, offset: int) -> _Meta | None:
        raw = self._data[offset + _HEADER.size :][: _META.size]
        if len(raw) < _META.size:
            return None
        magic, _, page_size, _, root, _, freelist, pages, transaction, checksum = _META.unpack(raw)
        digest = 0xCBF29CE484222325  # FNV-1a
        for byte in raw[:-8]:
            digest = (digest ^ byte) * 0x100000001B3 % 2**64
        return _Meta(transaction, page_size, root, freelist, pages) if (magic, checksum) == (_MAGIC, digest) else None

    def _page(self, id: int) -> memoryview:
        size = self._meta.page_size
        rest = self._data[id * size :]
        if len(rest) < size:
            raise ValueError(f"it ends before page {id}")
        own, _, _, overflow = _HEADER.unpack_from(rest)
        if own != id or id in self._seen or not 2 <= id < self._meta.pages or len(rest) < (overflow + 1) * size:
            raise ValueError(f"page {id} is invalid")
        self._seen.add(id)
        return rest[: (overflow + 1) * size]

    def _entries(self, page: memoryview, only: str = "") -> Iterator[tuple[str, bytes | Bucket]]:
        id, kind, count, _ = _HEADER.unpack_from(page)
        if kind not in (_BRANCH, _LEAF):
            raise ValueError(f"page {id} is invalid")
        for offset in range(_HEADER.size, _HEADER.size + count * _LEAF_ELEMENT.size, _LEAF_ELEMENT.size):
            if kind == _BRANCH:
                yield from self._entries(self._page(_BRANCH_ELEMENT.unpack_from(page, offset)[2]), only)
                continue
            is_bucket, position, key_size, value_size = _LEAF_ELEMENT.unpack_from(page, offset)
            entry = page[offset + position :][: key_size + value_size]
            if not key_size or len(entry) < key_size + value_size:
                raise ValueError(f"page {id} is invalid")
            key = bytes(entry[:key_size]).decode(errors="replace")
            value = entry[key_size:]
            if only and key != only:
                continue
            if is_bucket:  # a small bucket has no page of its own
                root = _BUCKET.unpack_from(value)[0]
                yield key, dict(self._entries(self._page(root) if root else value[_BUCKET.size :]))
            elif key_size + value_size <= MAX_VALUE_BYTES:
                yield key, bytes(value)
