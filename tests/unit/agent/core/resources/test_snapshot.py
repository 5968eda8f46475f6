"""etcd snapshots on a control-plane host."""

import hashlib
import shutil
from collections import namedtuple
from pathlib import Path

import pytest
from kubefort.errors import KubefortError, Refused
from kubefort.model.hosts.spec import Artifact
from kubefort_agent.core.resources.snapshot import SnapshotCopy
from kubefort_agent.system import Host
from kubefort_agent.system.host import CoordinatorSource

CONTENT = b"encrypted"
SNAPSHOT = SnapshotCopy(Artifact("snapshot", "etcd-1.tar", hashlib.sha256(CONTENT).hexdigest(), len(CONTENT)))


class Coordinator(CoordinatorSource):
    def __init__(self, directory: Path) -> None:
        self.directory, self.asked = directory, 0

    async def artifact(self, artifact: Artifact) -> Path:
        self.asked += 1
        place = self.directory / artifact.sha256
        place.write_bytes(CONTENT)
        return place


@pytest.fixture
def coordinator(host: Host, tmp_path: Path) -> Coordinator:
    host.source = made = Coordinator(tmp_path)
    return made


async def test_snapshot_is_fetched_again_only_if_corrupt(host: Host, coordinator: Coordinator) -> None:
    assert await SNAPSHOT.diff(host) == ("/var/lib/kubefort/snapshots/etcd-1.tar: is missing",)
    undo = await SNAPSHOT.undo(host)
    await SNAPSHOT.apply(host)
    assert await SNAPSHOT.diff(host) == ()
    place = host.path(SNAPSHOT.path)
    assert (place.read_bytes(), place.stat().st_mode & 0o777) == (CONTENT, 0o600)
    place.write_bytes(b"broken")
    assert await SNAPSHOT.diff(host) == (f"{SNAPSHOT.path}: is corrupt",)
    await SNAPSHOT.apply(host)
    assert (await SNAPSHOT.diff(host), coordinator.asked) == ((), 2)
    for each in undo:
        await each.run(host)
    assert not place.exists()


async def test_snapshot_is_not_fetched_if_disk_space_is_low(
    host: Host, coordinator: Coordinator, monkeypatch: pytest.MonkeyPatch
) -> None:
    usage = namedtuple("usage", "total used free")
    monkeypatch.setattr(shutil, "disk_usage", lambda _: usage(10 << 30, 9 << 30, 1 << 30))
    with pytest.raises(KubefortError, match="1024 MiB free"):
        await SNAPSHOT.apply(host)
    assert coordinator.asked == 0


async def test_snapshot_lost_with_its_coordinator_does_not_block_convergence(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def lost(_: Artifact) -> Path:
        raise Refused("this coordinator has no file of the snapshot")

    host, copy = Host(tmp_path), SnapshotCopy(Artifact("snapshot", "lost", "0" * 64, 1))
    monkeypatch.setattr(host.source, "artifact", lost)
    assert await copy.diff(host)
    await copy.apply(host)
    assert await copy.diff(host) == ()
