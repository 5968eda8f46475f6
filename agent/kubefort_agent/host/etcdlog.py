"""Whether an etcd member ever promised anything, read from its write-ahead log (etcd: storage/wal, walpb, raftpb).

A member acknowledges an entry, or votes, only after its log says so on disk: first the entries, then the state. A power
cut before that leaves a log with which etcd never joins anybody, and which nobody needs.
"""

from __future__ import annotations

import contextlib
import itertools
import os
from collections.abc import Iterator
from io import BytesIO
from pathlib import Path
from typing import BinaryIO

METADATA, ENTRY, STATE, SNAPSHOT = 1, 2, 3, 5
"""Types of records."""

FIRST = "0000000000000000-0000000000000000.wal"
_STATE_MOST = 64
"""Bytes of a state's record, at most."""
_PIECE = 1 << 20
_FIRST_SAVE = 4 * _PIECE
"""More than a member writes at once (its leader sends 1 MiB): as much behind the last whole record may be torn."""


def is_uncommitted(member: Path) -> bool:
    """Whether the folder of a member holds a log without a promise. False where it holds none, and where in doubt."""
    logs = [path.name for path in member.glob("wal/*.wal")]
    if logs != [FIRST] or any(member.glob("snap/*.snap")):
        return False
    entries = False
    with (member / "wal" / FIRST).open("rb") as log:
        for kind, fields in _records(log):
            entries |= kind == ENTRY
            if kind == STATE and (entries or _promise(fields)):
                return False
            if kind == SNAPSHOT and fields.get(1):  # its index
                return False
        if _promises(log.read(_FIRST_SAVE)):
            return False
        return not any(piece.strip(b"\0") for piece in iter(lambda: log.read(_PIECE), b""))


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


def _promise(state: dict[int, int]) -> bool:
    """Whether a state has a vote or a commit."""
    return bool(state.get(2) or state.get(3))


def _promises(torn: bytes) -> bool:
    """Whether a state that promises something stands anywhere behind a damaged place: then there was more than that."""
    words = memoryview(torn[: len(torn) & ~7]).cast("Q")
    places = (at for at, word in enumerate(words) if word and 0 < word & ((1 << 56) - 1) <= _STATE_MOST)
    states = (next(_records(BytesIO(torn[at * 8 : at * 8 + 8 + _STATE_MOST])), (0, {})) for at in places)
    return any(kind == STATE and _promise(fields) for kind, fields in states)


def _records(log: BinaryIO) -> Iterator[tuple[int, dict[int, int]]]:
    """Type, and numbers by field (metadata, state, snapshot), of each whole record; the file is left behind them.

    Before each stand 8 bytes, little endian: its length, and in the highest byte how much padding follows it.
    """
    while True:
        begin = log.tell()
        frame = int.from_bytes(log.read(8), "little")
        length, padding = frame & ((1 << 56) - 1), (frame >> 56) & 7
        record = log.read(length) if 0 < length < 64 * _PIECE else b""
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
    """A protobuf message's varints and its bytes, by field. Raises IndexError where it is torn."""
    numbers: dict[int, int] = {}
    contents: dict[int, bytes] = {}
    at = 0
    while at < len(message):
        tag, at = _varint(message, at)
        number, at = _varint(message, at)
        field, kind = tag >> 3, tag & 7
        if kind == 2 and at + number <= len(message):
            contents[field], at = message[at : at + number], at + number
        elif kind == 0 and field:
            numbers[field] = number
        else:
            raise IndexError(f"no field at {at}")
    return numbers, contents


def _varint(message: bytes, at: int) -> tuple[int, int]:
    """The number, and where it ends."""
    value = shift = 0
    while message[at] & 0x80:
        value, at, shift = value | (message[at] & 0x7F) << shift, at + 1, shift + 7
    return value | message[at] << shift, at + 1
