"""Read a bbolt database, the format of containerd's and Docker's records, without its lock.

A file is a sequence of pages. Pages 0 and 1 take turns to name the root of a B+ tree, whose leaves hold values and
nested buckets. A commit never overwrites a page of the current tree (go.etcd.io/bbolt, internal/common).
"""

import mmap
import struct
from collections.abc import Iterator
from pathlib import Path
from typing import Any, NamedTuple

from kubefort.errors import InvalidInput, Unavailable
from kubefort.system import file_status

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
_META_PAGES = 2
_CHECKSUM_BYTES = 8
_ATTEMPTS = 5


class Damaged(InvalidInput):
    """The file at `path` could be read, but is not a valid database."""

    def __init__(self, path: Path, problem: str) -> None:
        super().__init__(problem)
        self.path = path


class _PageHeader(NamedTuple):
    """`elements` counts the page's entries, and `overflow` the further pages that they fill."""

    id: int
    kind: int
    elements: int
    overflow: int


class _Meta(NamedTuple):
    """The content of page 0 or 1. `root` and `freelist` are page IDs, and `pages` is the number of pages in use."""

    transaction: int
    page_size: int
    root: int
    freelist: int
    pages: int


def read(path: Path) -> Bucket:
    """Return the content of a database. As in bbolt, a missing or empty file is a new database.

    Raises Damaged, OSError, or Unavailable if the file changed during every attempt.
    """
    if not file_status.exists(path):
        return {}
    with path.open("rb", buffering=0) as file:
        for _ in range(_ATTEMPTS):
            file.seek(0)
            data = file.readall()
            file.seek(0)
            # Every commit rewrites one of the meta pages. Read them again to detect a commit during the first read.
            meta_pages_now = file.read(_META_PAGES * mmap.PAGESIZE)
            changed_while_reading = not data.startswith(meta_pages_now)
            if changed_while_reading:
                continue
            try:
                return _BoltTree(data).content() if data else {}
            except (ValueError, struct.error, RecursionError) as error:
                raise Damaged(path, str(error)) from error
    raise Unavailable(f"cannot read {path}: it changes too often")


def read_bucket(path: Path, name: str) -> Bucket:
    """Return one top-level bucket of a database of any size that nothing writes to. Raises Damaged or OSError."""
    with path.open("rb") as file:
        try:
            tree = _BoltTree(mmap.mmap(file.fileno(), 0, access=mmap.ACCESS_READ))
            return at(tree.content(only_key=name), name)
        except (ValueError, struct.error, RecursionError) as error:
            raise Damaged(path, str(error)) from error


def at(bucket: Bucket, *keys: str) -> Bucket:
    """Return a nested bucket, or an empty one if it does not exist."""
    for key in keys:
        value = bucket.get(key)
        if not isinstance(value, dict):
            return {}
        bucket = value
    return bucket


def text(bucket: Bucket, key: str) -> str:
    """Return a value as text, or "" if it does not exist."""
    value = bucket.get(key)
    return value.decode(errors="replace") if isinstance(value, bytes) else ""


def number(bucket: Bucket, key: str) -> int:
    """Return a value that Go's binary.PutUvarint wrote, or 0 if it does not exist."""
    value = 0
    # Each byte holds seven bits, the lowest first.
    for position, byte in enumerate(bucket.get(key, b"")):
        value |= (byte & 0x7F) << (7 * position)
    return value


class _BoltTree:
    """The tree of a database's last commit. Raises ValueError or struct.error for an invalid structure."""

    def __init__(self, data: bytes | mmap.mmap) -> None:
        self._data = memoryview(data)
        self._visited_pages: set[int] = set()
        first_meta = self._meta_at(0)
        page_size = first_meta.page_size if first_meta else mmap.PAGESIZE
        second_meta = self._meta_at(page_size)
        valid_metas = [meta for meta in (first_meta, second_meta) if meta]
        if not valid_metas:
            raise ValueError("it has no valid header")
        self._meta = max(valid_metas)  # the one with the later transaction

    def content(self, only_key: str | None = None) -> Bucket:
        """Return all top-level entries, or the one with `only_key`."""
        if self._meta.freelist != _NO_FREELIST:
            freelist = self._page(self._meta.freelist)
            if _header_of(freelist).kind != _FREELIST:
                raise ValueError("its list of free pages is invalid")
        return dict(self._entries(self._page(self._meta.root), only_key))

    def _meta_at(self, offset: int) -> _Meta | None:
        """Return the meta page that starts at this byte, or None if it is not valid."""
        start = offset + _HEADER.size
        raw = self._data[start : start + _META.size]
        if len(raw) < _META.size:
            return None
        magic, _, page_size, _, root, _, freelist, pages, transaction, checksum = _META.unpack(raw)
        if magic != _MAGIC or checksum != _fnv1a(raw[:-_CHECKSUM_BYTES]):
            return None
        return _Meta(transaction, page_size, root, freelist, pages)

    def _page(self, id: int) -> memoryview:
        """Return a page with its overflow pages. A valid tree leads to each page only once."""
        page_size = self._meta.page_size
        rest = self._data[id * page_size :]
        if len(rest) < page_size:
            raise ValueError(f"it ends before page {id}")
        header = _header_of(rest)
        length = (header.overflow + 1) * page_size
        is_data_page = _META_PAGES <= id < self._meta.pages
        if header.id != id or id in self._visited_pages or not is_data_page or len(rest) < length:
            raise ValueError(f"page {id} is invalid")
        self._visited_pages.add(id)
        return rest[:length]

    def _entries(self, page: memoryview, only_key: str | None = None) -> Iterator[tuple[str, bytes | Bucket]]:
        """Yield the keys and values in a leaf page, or in all leaves below a branch page.

        With `only_key`, all other keys are left out. So is any entry larger than MAX_VALUE_BYTES, unless it is a
        bucket.
        """
        header = _header_of(page)
        if header.kind not in (_BRANCH, _LEAF):
            raise ValueError(f"page {header.id} is invalid")
        for index in range(header.elements):
            offset = _HEADER.size + index * _LEAF_ELEMENT.size  # a branch's elements have the same size
            if header.kind == _BRANCH:
                _, _, child_id = _BRANCH_ELEMENT.unpack_from(page, offset)
                yield from self._entries(self._page(child_id), only_key)
                continue
            is_bucket, distance_to_key, key_size, value_size = _LEAF_ELEMENT.unpack_from(page, offset)
            entry_size = key_size + value_size
            entry = page[offset + distance_to_key : offset + distance_to_key + entry_size]
            if key_size == 0 or len(entry) < entry_size:
                raise ValueError(f"page {header.id} is invalid")
            key = bytes(entry[:key_size]).decode(errors="replace")
            value = entry[key_size:]
            if only_key is not None and key != only_key:
                continue
            if is_bucket:
                yield key, self._nested_bucket(value)
            elif entry_size <= MAX_VALUE_BYTES:
                yield key, bytes(value)

    def _nested_bucket(self, value: memoryview) -> Bucket:
        root_id, _ = _BUCKET.unpack_from(value)
        # A small bucket has no page of its own. Its root is 0, and its leaf follows in the value.
        page = self._page(root_id) if root_id else value[_BUCKET.size :]
        return dict(self._entries(page))


def _header_of(page: memoryview) -> _PageHeader:
    return _PageHeader(*_HEADER.unpack_from(page))


def _fnv1a(data: memoryview) -> int:
    """Return the 64-bit FNV-1a hash."""
    digest = 0xCBF29CE484222325
    for byte in data:
        digest = (digest ^ byte) * 0x100000001B3 % 2**64
    return digest
