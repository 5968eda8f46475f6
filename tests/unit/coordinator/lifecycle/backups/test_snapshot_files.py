"""Test that an etcd snapshot is verified and saved atomically."""

import hashlib
import os
import shutil
from collections.abc import AsyncIterator
from pathlib import Path

import pytest
from kubefort.errors import KubefortError, Unavailable
from kubefort_coordinator.core.util.disk_space import require_disk_space
from kubefort_coordinator.lifecycle.backups.snapshot_files import save

DATA = os.urandom(512 * 8)
WHOLE = DATA + hashlib.sha256(DATA).digest()


async def stream(data: bytes, size: int, error: Exception | None = None) -> AsyncIterator[bytes]:
    for start in range(0, len(data), size):
        yield data[start : start + size]
    if error is not None:
        raise error


@pytest.mark.parametrize("size", [1, 7, 512, 513, 100_000])
async def test_snapshot_is_saved_with_any_chunk_size(tmp_path: Path, size: int) -> None:
    target = tmp_path / "snapshots" / "one.db"
    assert await save(stream(WHOLE, size), target) == len(WHOLE)
    assert target.read_bytes() == WHOLE
    assert [path.name for path in target.parent.iterdir()] == ["one.db"]


@pytest.mark.parametrize("data", [b"", WHOLE[:-1], WHOLE[1:], WHOLE[:-32], bytes([WHOLE[0] ^ 1]) + WHOLE[1:]])
async def test_damaged_snapshot_is_refused_and_leaves_no_file(tmp_path: Path, data: bytes) -> None:
    with pytest.raises(KubefortError, match="checksum"):
        await save(stream(data, 512), tmp_path / "one.db")
    assert list(tmp_path.iterdir()) == []


async def test_interrupted_stream_leaves_no_file(tmp_path: Path) -> None:
    with pytest.raises(Unavailable):
        await save(stream(WHOLE[:1024], 512, Unavailable("connection lost")), tmp_path / "one.db")
    assert list(tmp_path.iterdir()) == []


async def test_leftover_from_crashed_save_is_deleted(tmp_path: Path) -> None:
    (tmp_path / ".before.db.new").write_text("half")
    await save(stream(WHOLE, 512), tmp_path / "one.db")
    assert [path.name for path in tmp_path.iterdir()] == ["one.db"]


def test_snapshot_is_refused_without_enough_disk_space(tmp_path: Path) -> None:
    free = shutil.disk_usage(tmp_path).free
    require_disk_space(tmp_path / "snapshots", 1, "it")
    with pytest.raises(KubefortError, match=r"a snapshot needs \d+ MiB.*snapshots has \d+ MiB free"):
        require_disk_space(tmp_path / "snapshots", free, "a snapshot")
