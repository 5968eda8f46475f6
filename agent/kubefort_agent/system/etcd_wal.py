"""Read the write-ahead log (WAL) of an etcd member (etcd: storage/wal, walpb, raftpb).

A member acknowledges an entry or votes only after it has synced that to its WAL: first the entries, then the Raft
state. A power failure before the first sync leaves a WAL that has no useful data and prevents etcd from ever joining.
"""

from __future__ import annotations

import contextlib
import itertools
import os
from collections.abc import Iterator
from io import BytesIO
from pathlib import Path
from typing import BinaryIO

METADATA = 1
ENTRY = 2
STATE = 3
SNAPSHOT = 5
"""WAL record types."""

FIRST = "0000000000000000-0000000000000000.wal"
_MAX_STATE_SIZE = 64
"""Maximum size of a state record, in bytes."""
_CHUNK_SIZE = 1 << 20
_MAX_WRITE_SIZE = 4 * _CHUNK_SIZE
"""Upper bound for one write (the leader sends 1 MiB). This many bytes after the last complete record may be torn."""


def is_uncommitted(member: Path) -> bool:
    """Return whether the member's WAL has no vote, acknowledged entry or snapshot. False if absent or in doubt."""
    logs = [path.name for path in member.glob("wal/*.wal")]
    if logs != [FIRST] or any(member.glob("snap/*.snap")):
        return False
    entries = False
    with (member / "wal" / FIRST).open("rb") as log:
        for kind, fields in _records(log):
            entries |= kind == ENTRY
            if kind == STATE and (entries or _has_vote_or_commit(fields)):
                return False
            if kind == SNAPSHOT and fields.get(1):  # the snapshot index
                return False
        if _contains_vote_or_commit(log.read(_MAX_WRITE_SIZE)):
            return False
        return not any(chunk.strip(b"\0") for chunk in iter(lambda: log.read(_CHUNK_SIZE), b""))


def member_id(member: Path) -> int | None:
    """Return the ID of the member that wrote the log in this directory, or None if no log file has a readable one.

    Each log file starts with a checksum record and a metadata record (etcdserverpb.Metadata, field 1).
    """
    for path in sorted(member.glob("wal/*.wal"), reverse=True):
        with contextlib.suppress(OSError), path.open("rb") as log:  # a bad sector must not prevent a rebuild
            for kind, fields in itertools.islice(_records(log), 2):
                if kind == METADATA and fields.get(1):
                    return fields[1]
    return None


def _has_vote_or_commit(state: dict[int, int]) -> bool:
    """Return whether a Raft state has a vote or a commit index."""
    return bool(state.get(2) or state.get(3))


def _contains_vote_or_commit(torn: bytes) -> bool:
    """Return whether a vote or commit follows a damaged record. If so, the damage is not just a torn first write."""
    words = memoryview(torn[: len(torn) & ~7]).cast("Q")
    offsets = (at for at, word in enumerate(words) if word and 0 < word & ((1 << 56) - 1) <= _MAX_STATE_SIZE)
    states = (next(_records(BytesIO(torn[at * 8 : at * 8 + 8 + _MAX_STATE_SIZE])), (0, {})) for at in offsets)
    return any(kind == STATE and _has_vote_or_commit(fields) for kind, fields in states)


def _records(log: BinaryIO) -> Iterator[tuple[int, dict[int, int]]]:
    """Yield the type and integer fields (metadata, state, snapshot) of each complete record.

    The file position ends after the last complete record. Each record has an 8-byte little-endian header with its
    length; the highest byte gives the padding that follows the record.
    """
    while True:
        begin = log.tell()
        frame = int.from_bytes(log.read(8), "little")
        length = frame & ((1 << 56) - 1)
        padding = (frame >> 56) & 7
        record = log.read(length) if 0 < length < 64 * _CHUNK_SIZE else b""
        try:
            numbers, data = _message(record)
            kind = numbers[1]
            fields = _message(data.get(3, b""))[0] if kind in (METADATA, STATE, SNAPSHOT) else {}
        except (IndexError, KeyError):
            log.seek(begin)
            return
        yield kind, fields
        log.seek(padding, os.SEEK_CUR)


def _message(message: bytes) -> tuple[dict[int, int], dict[int, bytes]]:
    """Return the varint and bytes fields of a protobuf message by field number. Raises IndexError if it is torn."""
    numbers: dict[int, int] = {}
    contents: dict[int, bytes] = {}
    at = 0
    while at < len(message):
        tag, at = _varint(message, at)
        number, at = _varint(message, at)
        field = tag >> 3
        kind = tag & 7
        if kind == 2 and at + number <= len(message):
            contents[field] = message[at : at + number]
            at = at + number
        elif kind == 0 and field:
            numbers[field] = number
        else:
            raise IndexError(f"no field at {at}")
    return numbers, contents


def _varint(message: bytes, at: int) -> tuple[int, int]:
    """Return the value of the varint at offset `at`, and the offset after it."""
    value = shift = 0
    while message[at] & 0x80:
        value = value | (message[at] & 0x7F) << shift
        at = at + 1
        shift = shift + 7
    return value | message[at] << shift, at + 1
