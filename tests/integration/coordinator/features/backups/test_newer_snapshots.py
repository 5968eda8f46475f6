"""etcd and the coordinator's directory are rolled back together, as with the snapshot of a virtual machine."""

import shutil
import time
from collections.abc import AsyncIterator
from pathlib import Path

import pytest
from kubefort.errors import Refused
from kubefort.model import document
from kubefort.model.operations.etcd_operation import AcceptEtcdDataArguments, SnapshotArguments
from kubefort.model.settings.cluster import EtcdSnapshots
from kubefort_coordinator.core.api.fleet_view import without_hosts
from kubefort_coordinator.core.context import Coordinator
from kubefort_coordinator.core.util import encryption
from kubefort_coordinator.features.backups import etcd_data, snapshots, snapshots_s3
from kubefort_coordinator.features.backups.feature import Backups
from kubefort_coordinator.features.backups.snapshots_s3 import LAST_UPLOAD, LastUpload
from msgspec.structs import replace

from tests.support.coordinator.running import Running
from tests.support.kfctl.fixes import findings
from tests.support.servers import s3


class Machine:
    """The coordinator's directory and the keys in the fake etcd."""

    def __init__(self, running: Running) -> None:
        self.running, self.world, self.etcd = running, running.world, running.fakes.etcd
        self._keys = {**self.etcd.keys}
        self._ahead_s = 0.0

    @property
    def coordinator(self) -> Coordinator:
        return self.world.coordinator

    async def save(self, status: str = "succeeded") -> str:
        """Save and upload a snapshot a minute later, and renew the marker after another minute."""
        self._ahead_s += 60
        self.coordinator.clock = lambda: time.time() + self._ahead_s
        state = await self.running.end((await self.running.start("etcd-snapshot", SnapshotArguments())).id)
        assert state.status == status, state.error
        await self.world.delivered()
        self._ahead_s += 60
        await etcd_data.watch(self.coordinator)
        return snapshots.usable(self.coordinator)[-1].name

    async def copy(self) -> None:
        await self.world.stop()
        shutil.copytree(self.world.directory / "state", self.world.directory / "copy")
        self._keys = {**self.etcd.keys}
        await self._start()

    async def roll_back(self, *, state: bool = True, etcd: bool = True) -> None:
        await self.world.stop()
        if state:
            shutil.rmtree(self.world.directory / "state")
            shutil.copytree(self.world.directory / "copy", self.world.directory / "state")
        if etcd:
            self.etcd.keys = {**self._keys}
        await self._start()

    async def _start(self) -> None:
        await self.world.start()
        await self.world.until(lambda: self.coordinator.sessions.connected_count == len(self.world.hosts))

    async def newer(self) -> str:
        await snapshots_s3.UploadWatch(self.coordinator, self.world.server.runner).check()
        await etcd_data.watch(self.coordinator)
        return without_hosts(self.coordinator, ()).newer_snapshot


@pytest.fixture
async def machine(running: Running, monkeypatch: pytest.MonkeyPatch) -> Machine:
    await running.bootstrap()
    monkeypatch.setattr(Coordinator, "etcd", lambda *_: running.fakes.etcd)
    await etcd_data.watch(running.world.coordinator)
    return Machine(running)


@pytest.fixture
async def with_s3(machine: Machine) -> AsyncIterator[Machine]:
    coordinator = machine.coordinator
    (coordinator.directory / "s3-credentials").write_text(s3.CREDENTIALS)
    with s3.serving() as store:
        cluster = replace(
            coordinator.records.require_cluster().cluster, etcd_snapshots=EtcdSnapshots(retention=1, s3=store)
        )
        coordinator.publisher.update_cluster(cluster=cluster)
        await machine.save()
        await machine.copy()
        yield machine


@pytest.mark.parametrize("watched", [True, False], ids=["watched", "found-by-the-next-upload"])
async def test_a_newer_snapshot_in_s3_is_reported_and_kept_until_the_data_is_accepted(
    with_s3: Machine, watched: bool
) -> None:
    machine = with_s3
    machine.coordinator.pki.rotate_snapshot_key()
    newer = await machine.save()
    await machine.roll_back()
    if not watched:
        await machine.save(status="failed")  # its upload is refused
    assert await machine.newer() == newer
    (problem,) = (each for each in findings(without_hosts(machine.coordinator, ())) if each.severity == "error")
    assert (problem.reason, any(newer in each.arguments for each in problem.fixes)) == (
        "EtcdDataUnexpected",
        True,
    )
    with pytest.raises(Refused):
        await snapshots.create(machine.coordinator)
    with pytest.raises(Refused):
        await snapshots_s3.upload(machine.coordinator)
    assert [*await snapshots_s3.stored(machine.coordinator)] == [newer]
    overview = Backups().describe_cluster(machine.coordinator, without_hosts(machine.coordinator, ()))
    imported = replace(overview.snapshots[-1], name=newer, created=overview.snapshots[-1].created - 1)
    overview = replace(overview, snapshots=(*overview.snapshots, imported))
    (problem,) = (each for each in findings(overview) if each.reason == "EtcdDataUnexpected")
    assert any(newer in each.arguments for each in problem.fixes), "not a later snapshot of the older data"

    accepted = await machine.running.start("accept-etcd-data", AcceptEtcdDataArguments())
    assert (await machine.running.end(accepted.id)).error == ""
    assert [await machine.newer() for _ in range(2)] == ["", ""]
    assert [await machine.save()] == [*await snapshots_s3.stored(machine.coordinator)]


async def test_only_the_loss_of_both_needs_the_snapshots_as_evidence(with_s3: Machine) -> None:
    machine = with_s3
    await machine.save()
    await machine.roll_back(etcd=False)
    machine.coordinator.clock = lambda: time.time() - 86400
    assert await machine.newer() == "", "etcd has the data of every snapshot, whatever the clock shows"
    await machine.roll_back(state=False)
    assert (await machine.newer(), bool(machine.coordinator.records.require_cluster().data_problem)) == ("", True)
    etcd_data.accept(machine.coordinator)  # as a restore does
    assert [await machine.newer() for _ in range(2)] == ["", ""]


async def test_only_the_clusters_own_uploads_count(with_s3: Machine, tmp_path: Path) -> None:
    coordinator = with_s3.coordinator
    own, id = coordinator.pki.snapshot_key, coordinator.records.require_cluster().data_id
    for key, data_id in ((encryption.new_key(), id), (own, "another cluster"), ("", "")):
        content = document.encode(LastUpload(data_id, 99, "etcd-20990101T000000Z"))
        (tmp_path / LAST_UPLOAD).write_bytes(encryption.encrypt(content, encryption.public_key(key)) if key else b"")
        await snapshots_s3.bucket(coordinator).put(tmp_path / LAST_UPLOAD)
        assert await with_s3.newer() == ""


@pytest.mark.parametrize("etcd", [True, False])
async def test_a_newer_snapshot_on_a_host_is_kept_and_is_reported_if_etcd_is_older(
    machine: Machine, etcd: bool
) -> None:
    for host in machine.world.hosts:
        host.remembers = True
    await machine.copy()
    newer = await machine.save()
    await machine.roll_back(etcd=etcd)
    assert await machine.newer() == (newer if etcd else "")
    assert [each.name for each in machine.coordinator.publisher.spec("cp-2").snapshots] == [f"{newer}.tar"]
