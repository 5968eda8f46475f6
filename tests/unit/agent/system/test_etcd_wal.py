"""Detect an etcd write-ahead log that has no vote, acknowledged entry or snapshot."""

from pathlib import Path

import pytest
from kubefort_agent.system.etcd_wal import FIRST, is_uncommitted

SIZE = 5 << 20


def record(kind: int, data: bytes) -> bytes:
    """Return a record with a dummy checksum, framed and padded as etcd does."""
    body = bytes((0x08, kind, 0x10, 0x2A, 0x1A, len(data))) + data
    padding = -len(body) % 8
    frame = len(body) | (((0x80 | padding) << 56) if padding else 0)
    return frame.to_bytes(8, "little") + body + bytes(padding)


START = record(4, b"") + record(1, b"\x08\x01\x10\x02")
HEAD = START + record(5, b"\x08\x00\x10\x00")
ENTRY = record(2, b"\x08\x01\x10\x01\x18\x01")
TERM, VOTE, COMMIT = (
    record(3, bytes((0x08, 2, 0x10, vote, 0x18, commit))) for vote, commit in ((0, 0), (7, 0), (0, 1))
)


@pytest.mark.parametrize(
    ("log", "uncommitted"),
    [
        (b"", True),
        (HEAD, True),
        (HEAD + TERM, True),
        (HEAD + ENTRY, True),
        (HEAD + ENTRY[:-5], True),
        (HEAD + VOTE, False),
        (HEAD + ENTRY + TERM, False),
        (HEAD + ENTRY + COMMIT, False),
        (START + record(5, b"\x08\x09\x10\x02"), False),
        (bytes(SIZE - 1) + b"x", False),
        (b"\xff" * 8 + (HEAD + ENTRY + COMMIT)[8:], False),
        (HEAD + b"\xff" * len(ENTRY) + ENTRY + COMMIT, False),
    ],
    ids=[
        *("empty", "head", "term", "no state", "torn", "vote", "acknowledged", "committed", "snapshot"),
        *("damaged far behind", "damaged first record", "damaged entry before a commit"),
    ],
)
def test_wal_is_uncommitted_without_acknowledged_entry_vote_or_snapshot(
    tmp_path: Path, log: bytes, uncommitted: bool
) -> None:
    (tmp_path / "wal").mkdir()
    (tmp_path / "wal" / FIRST).write_bytes(log + bytes(SIZE - len(log)))
    assert is_uncommitted(tmp_path) is uncommitted


def test_missing_or_rotated_wal_is_not_uncommitted(tmp_path: Path) -> None:
    assert not is_uncommitted(tmp_path)
    (tmp_path / "wal").mkdir()
    (tmp_path / "wal" / "0000000000000001-0000000000000100.wal").write_bytes(HEAD)
    assert not is_uncommitted(tmp_path)
