"""etcd and the coordinator's directory are rolled back together, as with the snapshot of a virtual machine."""

import shutil

import pytest
from kubefort.errors import Refused
from kubefort.model import document
from kubefort.model.operations.etcd_operation import AcceptEtcdDataArguments, SnapshotArguments
from kubefort.model.settings.cluster import EtcdSnapshots
from kubefort_coordinator.core.api.fleet_view import without_hosts
from kubefort_coordinator.core.util import encryption
from kubefort_coordinator.lifecycle.backups import etcd_data, snapshots, snapshots_s3
from kubefort_coordinator.lifecycle.backups.feature import Backups
from kubefort_coordinator.lifecycle.backups.snapshots_s3 import LAST_UPLOAD, LastUpload
from msgspec.structs import replace

from tests.explore.restores import coordinator_stopped
from tests.support.kfctl.fixes import findings
from tests.support.servers import s3


class Machine:
    """The coordinator's directory and the keys in etcd."""

    def __init__(self, cluster):
        self.cluster, self._keys = cluster, {}
        cluster.tolerated.add("two leaders")  # after a rollback, a host is ahead of the coordinator
        cluster.do(etcd_data.watch(cluster.coordinator))

    @property
    def coordinator(self):
        return self.cluster.coordinator

    def save(self, status="succeeded"):
        """Save and upload a snapshot a minute later, and renew the marker after another minute."""
        self.cluster.wait(60)
        state = self.cluster.run("etcd-snapshot", SnapshotArguments())
        assert state.status == status, state.error
        self.cluster.wait(60)
        self.cluster.do(etcd_data.watch(self.coordinator))
        return snapshots.usable(self.coordinator)[-1].name

    def copy(self):
        with coordinator_stopped(self.cluster) as directory:
            shutil.copytree(directory, self.cluster.directory / "copy")
            self._keys = dict(self.cluster.etcd.data.keys)

    def roll_back(self, *, state=True, etcd=True):
        with coordinator_stopped(self.cluster) as directory:
            if state:
                shutil.rmtree(directory)
                shutil.copytree(self.cluster.directory / "copy", directory)
            if etcd:
                self.cluster.etcd.data.keys = dict(self._keys)

    def newer(self):
        self.cluster.do(snapshots_s3.UploadWatch(self.coordinator, self.cluster.runner).check())
        self.cluster.do(etcd_data.watch(self.coordinator))
        return without_hosts(self.coordinator, ()).newer_snapshot


@pytest.fixture
def machine(cluster):
    return Machine(cluster)


@pytest.fixture
def with_s3(machine):
    coordinator = machine.coordinator
    (coordinator.directory / "s3-credentials").write_text(s3.CREDENTIALS)
    with s3.serving() as store:
        settings = coordinator.records.require_cluster().cluster
        coordinator.publisher.update_cluster(
            cluster=replace(settings, etcd_snapshots=EtcdSnapshots(retention=1, s3=store))
        )
        machine.save()
        machine.copy()
        yield machine


@pytest.mark.parametrize("watched", [True, False], ids=["watched", "found-by-the-next-upload"])
def test_a_newer_snapshot_in_s3_is_reported_and_kept_until_the_data_is_accepted(cluster, with_s3, watched):
    machine = with_s3
    machine.coordinator.pki.rotate_snapshot_key()
    newer = machine.save()
    machine.roll_back()
    if not watched:
        machine.save(status="failed")  # its upload is refused
    assert machine.newer() == newer
    (problem,) = (each for each in findings(without_hosts(machine.coordinator, ())) if each.severity == "error")
    assert (problem.reason, any(newer in each.arguments for each in problem.fixes)) == (
        "EtcdDataUnexpected",
        True,
    )
    with pytest.raises(Refused):
        cluster.do(snapshots.create(machine.coordinator))
    with pytest.raises(Refused):
        cluster.do(snapshots_s3.upload(machine.coordinator))
    assert [*cluster.do(snapshots_s3.stored(machine.coordinator))] == [newer]
    overview = Backups().describe_cluster(machine.coordinator, without_hosts(machine.coordinator, ()))
    imported = replace(overview.snapshots[-1], name=newer, created=overview.snapshots[-1].created - 1)
    overview = replace(overview, snapshots=(*overview.snapshots, imported))
    (problem,) = (each for each in findings(overview) if each.reason == "EtcdDataUnexpected")
    assert any(newer in each.arguments for each in problem.fixes), "not a later snapshot of the older data"

    assert cluster.run("accept-etcd-data", AcceptEtcdDataArguments()).error == ""
    assert [machine.newer() for _ in range(2)] == ["", ""]
    assert [machine.save()] == [*cluster.do(snapshots_s3.stored(machine.coordinator))]


def test_only_the_loss_of_both_needs_the_snapshots_as_evidence(cluster, with_s3):
    machine = with_s3
    machine.save()
    machine.roll_back(etcd=False)
    machine.coordinator.clock = lambda: cluster.now - 86400
    assert machine.newer() == "", "etcd has the data of every snapshot, whatever the clock shows"
    machine.roll_back(state=False)
    assert (machine.newer(), bool(machine.coordinator.records.require_cluster().data_problem)) == ("", True)
    etcd_data.accept(machine.coordinator)  # as a restore does
    assert [machine.newer() for _ in range(2)] == ["", ""]


def test_only_the_clusters_own_uploads_count(cluster, with_s3, tmp_path):
    coordinator = with_s3.coordinator
    own, id = coordinator.pki.snapshot_key, coordinator.records.require_cluster().data_id
    for key, data_id in ((encryption.new_key(), id), (own, "another cluster"), ("", "")):
        content = document.encode(LastUpload(data_id, 99, "etcd-20990101T000000Z"))
        (tmp_path / LAST_UPLOAD).write_bytes(encryption.encrypt(content, encryption.public_key(key)) if key else b"")
        cluster.do(snapshots_s3.bucket(coordinator).put(tmp_path / LAST_UPLOAD))
        assert with_s3.newer() == ""


@pytest.mark.parametrize("etcd", [True, False])
def test_a_newer_snapshot_on_a_host_is_kept_and_is_reported_if_etcd_is_older(machine, etcd):
    machine.copy()
    newer = machine.save()
    machine.roll_back(etcd=etcd)
    assert machine.newer() == (newer if etcd else "")
    assert [each.name for each in machine.coordinator.publisher.spec("cp1").snapshots] == [f"{newer}.tar"]
