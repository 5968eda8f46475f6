"""Read the write-ahead log (WAL) of an etcd member (etcd: storage/wal, walpb, raftpb).

A member acknowledges an entry or votes only after it has synced that to its WAL: first the entries, then the Raft
state. A power failure before the first sync leaves a WAL that has no useful data and prevents etcd from ever joining.
"""

import contextlib
import itertools
import os
from collections.abc import Iterator
from io import BytesIO
from pathlib import Path
from typing import BinaryIO, NamedTuple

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
_MAX_RECORD_SIZE = 64 * _CHUNK_SIZE

_HEADER_SIZE = 8
"""A record's header is little-endian. Its lower 56 bits are the length, and the next 3 the padding after the record."""
_LENGTH_BITS = 56
_LENGTH_MASK = (1 << _LENGTH_BITS) - 1
_PADDING_MASK = 0b111

# The numbers of protobuf fields
_RECORD_TYPE = 1
_RECORD_DATA = 3
_METADATA_MEMBER_ID = 1
_STATE_VOTE = 2
_STATE_COMMIT = 3
_SNAPSHOT_INDEX = 1
# The wire types of protobuf
_VARINT = 0
_BYTES = 2


class _WalRecord(NamedTuple):
    """A record's type, and field number → value for the integers in a metadata, state or snapshot record."""

    kind: int
    fields: dict[int, int]


class _ProtobufFields(NamedTuple):
    """The varint and bytes fields of a protobuf message, by field number."""

    integers: dict[int, int]
    contents: dict[int, bytes]


def is_uncommitted(member: Path) -> bool:
    """Return whether the member's WAL has no vote, acknowledged entry or snapshot. False if absent or in doubt."""
    logs = [path.name for path in member.glob("wal/*.wal")]
    if logs != [FIRST] or any(member.glob("snap/*.snap")):
        return False
    has_entries = False
    with (member / "wal" / FIRST).open("rb") as log:
        for record in _records(log):
            if record.kind == ENTRY:
                has_entries = True
            # A state after entries means that those were synced, so the member may have acknowledged them.
            if record.kind == STATE and (has_entries or _has_vote_or_commit(record.fields)):
                return False
            if record.kind == SNAPSHOT and record.fields.get(_SNAPSHOT_INDEX):
                return False
        # The complete records may be followed by one torn write, and after that only by zeros.
        if _contains_vote_or_commit(log.read(_MAX_WRITE_SIZE)):
            return False
        while chunk := log.read(_CHUNK_SIZE):
            if not _is_zeros(chunk):
                return False
    return True


def member_id(member: Path) -> int | None:
    """Return the ID of the member that wrote the log in this directory, or None if no log file has a readable one.

    Each log file starts with a checksum record and a metadata record (etcdserverpb.Metadata).
    """
    for path in sorted(member.glob("wal/*.wal"), reverse=True):
        with contextlib.suppress(OSError), path.open("rb") as log:  # a bad sector must not prevent a rebuild
            for record in itertools.islice(_records(log), 2):
                if record.kind == METADATA and record.fields.get(_METADATA_MEMBER_ID):
                    return record.fields[_METADATA_MEMBER_ID]
    return None


def _is_zeros(data: bytes) -> bool:
    return data == bytes(len(data))  # many times faster than a search, for the 64 MB that etcd preallocates


def _has_vote_or_commit(state: dict[int, int]) -> bool:
    """Return whether a Raft state has a vote or a commit index."""
    return bool(state.get(_STATE_VOTE) or state.get(_STATE_COMMIT))


def _contains_vote_or_commit(torn: bytes) -> bool:
    """Return whether a vote or commit follows a damaged record. If so, the damage is not just a torn first write."""
    if _is_zeros(torn):
        return False
    # Records are aligned to the size of a header, so try each such word that could be the header of a state record.
    aligned_size = len(torn) - len(torn) % _HEADER_SIZE
    for index, header in enumerate(memoryview(torn[:aligned_size]).cast("Q")):
        length = header & _LENGTH_MASK
        if length == 0 or length > _MAX_STATE_SIZE:
            continue
        start = index * _HEADER_SIZE
        candidate = BytesIO(torn[start : start + _HEADER_SIZE + _MAX_STATE_SIZE])
        record = next(_records(candidate), None)
        if record and record.kind == STATE and _has_vote_or_commit(record.fields):
            return True
    return False


def _records(log: BinaryIO) -> Iterator[_WalRecord]:
    """Yield the records up to the first incomplete one. The file position ends after the last complete record."""
    while True:
        start = log.tell()
        header = int.from_bytes(log.read(_HEADER_SIZE), "little")
        length = header & _LENGTH_MASK
        padding = (header >> _LENGTH_BITS) & _PADDING_MASK
        record = _parse_record(log.read(length)) if 0 < length < _MAX_RECORD_SIZE else None
        if record is None:
            log.seek(start)
            return
        yield record
        log.seek(padding, os.SEEK_CUR)


def _parse_record(message: bytes) -> _WalRecord | None:
    """Parse a walpb.Record. Return None if it is torn."""
    try:
        record = _parse_message(message)
        kind = record.integers[_RECORD_TYPE]
        if kind not in (METADATA, STATE, SNAPSHOT):
            return _WalRecord(kind, {})
        data = _parse_message(record.contents.get(_RECORD_DATA, b""))
    except IndexError, KeyError:
        return None
    return _WalRecord(kind, data.integers)


def _parse_message(message: bytes) -> _ProtobufFields:
    """Parse a protobuf message. Raises IndexError if it is torn."""
    fields = _ProtobufFields(integers={}, contents={})
    offset = 0
    while offset < len(message):
        tag, offset = _varint(message, offset)
        field_number = tag >> 3
        wire_type = tag & 0b111
        # For a bytes field, this value is its length.
        value, offset = _varint(message, offset)
        if wire_type == _BYTES and offset + value <= len(message):
            fields.contents[field_number] = message[offset : offset + value]
            offset += value
        elif wire_type == _VARINT and field_number != 0:
            fields.integers[field_number] = value
        else:
            raise IndexError(f"no field at {offset}")
    return fields


def _varint(message: bytes, offset: int) -> tuple[int, int]:
    """Return the value of the varint at `offset`, and the offset after it."""
    value = 0
    shift = 0
    while True:
        # Each byte holds seven bits, the lowest first. Its highest bit says that another byte follows.
        byte = message[offset]
        value |= (byte & 0x7F) << shift
        offset += 1
        shift += 7
        if not byte & 0x80:
            return value, offset
