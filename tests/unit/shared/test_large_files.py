"""Large files reach the disk in steps, so that etcd's own syncs do not wait for a whole file."""

import asyncio
import hashlib
import itertools
import os
import stat
from collections.abc import AsyncIterator, Callable
from pathlib import Path
from typing import Any
from unittest import mock

import pytest
from kubefort.model.hosts.spec import Artifact
from kubefort.system import files, untrusted_files
from kubefort.v1.fleet_pb2 import FetchArtifactResponse
from kubefort_agent.core.link import coordinator_client
from kubefort_agent.core.resources import binary
from kubefort_coordinator.core.artifacts.uploads import Uploads
from kubefort_coordinator.core.util import encryption
from kubefort_coordinator.lifecycle.backups import backup_file, snapshot_files

CHUNK = 300_000


def chunks(source: Path) -> list[bytes]:
    data = source.read_bytes()
    return [data[start : start + CHUNK] for start in range(0, len(data), CHUNK)]


def add_to_bundle(source: Path, target: Path) -> None:
    untrusted_files.verify(source.parent, source.name, files.sha256(source), source.stat().st_size, target)


def upload(source: Path, target: Path) -> None:
    for number, chunk in enumerate(chunks(source)):
        directory = Uploads(target.parent).write("0" * 16, "file", number * CHUNK, chunk)
    (directory / "file").rename(target)


def download(source: Path, target: Path) -> None:
    service: Any = mock.Mock()
    messages = [FetchArtifactResponse(chunk=each) for each in chunks(source)]
    service.FetchArtifact().read = mock.AsyncMock(side_effect=[*messages, None])
    artifact = Artifact("binary", "kubelet", files.sha256(source), source.stat().st_size)
    with target.open("ab") as file:
        asyncio.run(coordinator_client._append_chunks(service, artifact, file, lambda: None))


def save_snapshot(source: Path, target: Path) -> None:
    async def stream() -> AsyncIterator[bytes]:
        for chunk in (*chunks(source), hashlib.sha256(source.read_bytes()).digest()):
            yield chunk

    asyncio.run(snapshot_files.save(stream(), target))


def encrypt(source: Path, target: Path) -> None:
    encryption.encrypt_file(source, target, encryption.new_key())


def back_up(source: Path, target: Path) -> None:
    backup_file.write(target, source)


def at_once(source: Path, target: Path) -> None:
    files.write(target, source.read_bytes())


@pytest.mark.parametrize(
    "write", [add_to_bundle, upload, download, binary.install, save_snapshot, encrypt, back_up, at_once]
)
def test_little_data_waits_for_a_sync(write: Callable[[Path, Path], None], tmp_path: Path) -> None:
    source, target, synced = tmp_path / "source", tmp_path / "target", list[os.stat_result]()
    source.write_bytes(os.urandom(10 << 20))
    with mock.patch("os.fsync", lambda descriptor: synced.append(os.fstat(descriptor))):
        write(source, target)
    sizes = [each.st_size for each in synced if stat.S_ISREG(each.st_mode)]
    steps = [after - before for before, after in itertools.pairwise([0, *sizes, target.stat().st_size])]
    assert sum(steps) >= source.stat().st_size
    assert max(steps) <= (4 << 20) + CHUNK
    assert len(sizes) <= 3


def test_failed_sync_is_raised_and_repeats_no_data(tmp_path: Path) -> None:
    with mock.patch("os.fsync", side_effect=[OSError("full"), None]), files.open_large(tmp_path / "file") as file:
        file.write(bytes(files.SYNC_BYTES - 1))
        file.flush()
        file.write(b"abc")
        with pytest.raises(OSError, match="full"):
            file.flush()
    assert (tmp_path / "file").read_bytes()[files.SYNC_BYTES - 1 :] == b"abc"
