"""Snapshots survive failed verification and a restored coordinator, and doctor reports an outdated backup."""

import shutil
from collections.abc import Callable
from contextlib import AsyncExitStack
from pathlib import Path

import msgspec
import pytest
from kubefort.errors import InvalidInput, KubefortError, Refused
from kubefort.model.operations.etcd_operation import SnapshotArguments
from kubefort.model.operations.operation import OperationState, ResetArguments, RotateSnapshotKeyArguments
from kubefort.model.settings.cluster import EtcdSnapshots
from kubefort.system import files, paths
from kubefort_coordinator.core.context import Coordinator
from kubefort_coordinator.core.state.records.documents import OperationRecord, OperatorRecord
from kubefort_coordinator.lifecycle.backups import backup_file, retention, schedule, snapshots
from kubefort_coordinator.lifecycle.backups.backup import write as write_backup
from kubefort_coordinator.lifecycle.backups.feature import Backups
from kubefort_coordinator.lifecycle.backups.records import SNAPSHOT_TABLE, require_snapshot
from kubefort_coordinator.lifecycle.reset.phases import ResetHost
from kubefort_coordinator.main import restore_backup
from kubefort_coordinator.registry import with_features

from tests.explore.process import HostProcess
from tests.explore.restores import KEY, PUBLIC
from tests.support.coordinator.health import overview_of
from tests.support.coordinator.kinds import OPERATION_TYPES
from tests.support.damage import DAMAGES


@pytest.fixture
def coordinator(cluster):
    """Return the coordinator of a cluster that keeps two automatic snapshots."""
    settings = cluster.coordinator.records.require_cluster().cluster
    keeps_two = msgspec.structs.replace(settings, etcd_snapshots=EtcdSnapshots(retention=2))
    cluster.coordinator.publisher.update_cluster(cluster=keeps_two)
    return cluster.coordinator


def save(cluster, name=""):
    state = cluster.run("etcd-snapshot", SnapshotArguments(name))
    assert (state.status, state.error) == ("succeeded", "")
    return SNAPSHOT_TABLE.all(cluster.coordinator.records)[-1]


def move_to_agent(cluster, file):
    """Make a snapshot's file that of the agent on the coordinator's machine, and return its new path."""
    directory = HostProcess(cluster.simulation, cluster.simulation.leader).path(paths.SNAPSHOTS)
    directory.mkdir(parents=True)
    return file.move_into(directory)


def test_a_key_rotation_names_the_snapshots_that_the_old_key_decrypts(cluster, coordinator):
    record = save(cluster, "before-the-theft")
    plan = cluster.start("rotate-snapshot-key", RotateSnapshotKeyArguments(), dry_run=True)
    assert any(record.name in each for each in plan.warnings)


def test_a_control_plane_host_gets_the_snapshots_when_it_joins(cluster, coordinator):
    record = save(cluster)
    for name, role in (("cp2", "control-plane"), ("w3", "worker")):
        cluster.join(name, role)
        assert cluster.finish("join").status == "succeeded"
    assert cluster.host("cp2").applied.snapshots == (record.artifact,)
    assert cluster.host("w3").applied.snapshots == ()


def test_named_and_added_snapshots_do_not_expire(cluster, coordinator):
    named = save(cluster, "before-migration")
    added = cluster.do(snapshots.add(coordinator, snapshots.path(coordinator, named), "added"))
    automatic = [save(cluster) for _ in range(3)]
    kept = {each.artifact for each in (named, added, *automatic[1:])}
    assert {each.artifact for each in SNAPSHOT_TABLE.all(coordinator.records)} == kept
    assert {file.name for file in snapshots.directory(coordinator).glob("*.tar")} == {each.name for each in kept}
    assert {*coordinator.publisher.spec("cp1").snapshots} == kept
    with pytest.raises(InvalidInput):
        snapshots.check_name("etcd-20200101T000000Z", coordinator)


def test_each_series_expires_only_its_own_snapshots(cluster, coordinator):
    for _ in range(2):
        cluster.run("etcd-snapshot", SnapshotArguments(scheduled=True))
    kept = SNAPSHOT_TABLE.all(coordinator.records)
    for series in (retention.BEFORE_UPGRADE, retention.BEFORE_RESTORE):
        kept += [cluster.do(snapshots.create(coordinator, series=series)) for _ in range(3)][1:]
    kept += [save(cluster) for _ in range(4)][2:]
    assert [retention.series_of(each.name) for each in kept[:2]] == [retention.SCHEDULED] * 2
    assert SNAPSHOT_TABLE.all(coordinator.records) == kept
    assert {*coordinator.publisher.spec("cp1").snapshots} == {each.artifact for each in kept}


def test_the_number_of_named_snapshots_is_limited(cluster, coordinator, monkeypatch):
    monkeypatch.setattr(retention, "MAX_NAMED", 2)
    for name in ("a", "", "b"):
        snapshots.check_name("c", coordinator)
        cluster.do(snapshots.create(coordinator, name))
    with pytest.raises(Refused):
        snapshots.check_name("c", coordinator)


@pytest.mark.parametrize("name", ["etcd-20200101T000000Z", "etcd-20990101T000000Z"])
def test_an_import_keeps_its_name_and_neither_expires_nor_expires_others(cluster, coordinator, tmp_path, name):
    file = shutil.copy(
        snapshots.path(coordinator, cluster.do(snapshots.create(coordinator, "a"))), tmp_path / f"{name}.tar"
    )
    cluster.do(snapshots.delete(coordinator, "a"))
    added = cluster.do(snapshots.add(coordinator, Path(file)))
    scheduled = [cluster.do(snapshots.create(coordinator, series=retention.SCHEDULED)) for _ in range(3)]
    assert (added.name, {*SNAPSHOT_TABLE.all(coordinator.records)}) == (name, {added, *scheduled[1:]})
    assert snapshots.expired(coordinator, ["etcd-20190101T000000Z"], [added, scheduled[2]]) == set()


def test_only_a_lasting_snapshot_postpones_the_schedule(cluster, coordinator):
    cluster.wait(schedule.FIRST_AFTER_S)
    save(cluster)
    assert cluster.run("etcd-snapshot", SnapshotArguments(file="/missing")).error
    assert schedule.snapshot_due(coordinator)
    first = cluster.do(snapshots.create(coordinator, series=retention.SCHEDULED))
    assert not schedule.snapshot_due(coordinator)
    coordinator.clock = lambda: first.created - 86400
    assert schedule.snapshot_due(coordinator)
    cluster.do(snapshots.create(coordinator, series=retention.SCHEDULED))
    assert not schedule.snapshot_due(coordinator), "a clock that was set back causes only one snapshot"


def test_a_clock_that_was_set_back_does_not_expire_the_newest_snapshots(cluster, coordinator):
    first = cluster.do(snapshots.create(coordinator))
    cluster.do(snapshots.create(coordinator))
    coordinator.clock = lambda: first.created - 86400
    newest = [cluster.do(snapshots.create(coordinator)) for _ in range(2)]
    assert {*SNAPSHOT_TABLE.all(coordinator.records)} == {*newest}


@pytest.mark.parametrize("wrong_s", [5 * 365 * 86400, -5 * 365 * 86400])
def test_a_snapshot_from_a_wrong_year_displaces_and_renames_no_others(cluster, coordinator, wrong_s):
    first, right = cluster.do(snapshots.create(coordinator)), coordinator.clock
    coordinator.clock = lambda: right() + wrong_s
    cluster.do(snapshots.create(coordinator))
    assert first in SNAPSHOT_TABLE.all(coordinator.records)
    coordinator.clock = right
    newest = [cluster.do(snapshots.create(coordinator)) for _ in range(2)]
    assert {*newest} <= {*SNAPSHOT_TABLE.all(coordinator.records)}
    assert newest[-1].name <= retention.next_name(retention.MANUAL, (), right() + 60)


def test_hosts_keep_their_copy_if_the_coordinator_s_is_lost(cluster, coordinator, tmp_path):
    record = save(cluster, "a")
    file = snapshots.path(coordinator, record)
    shutil.move(file, tmp_path / "on-a-host")
    with pytest.raises(KubefortError):
        cluster.do(snapshots.verify(coordinator, record))
    save(cluster)
    assert record.artifact in coordinator.publisher.spec("cp1").snapshots
    shutil.move(tmp_path / "on-a-host", file)
    cluster.do(snapshots.verify(coordinator, require_snapshot(coordinator.records, "a")))
    assert require_snapshot(coordinator.records, "a").verified


@pytest.mark.parametrize("own", [True, False], ids=["its own file", "its agent's file"])
def test_a_damaged_file_is_not_sent_to_a_host_and_no_longer_counts(cluster, coordinator, own):
    """A host that receives a wrong file tries again forever. If it is refused, it converges without the file."""

    def download():
        return b"".join(part.chunk for part in cluster.call("FetchArtifact", cluster.host("cp1"), sha256=record.sha256))

    record = save(cluster, "a")
    file = snapshots.path(coordinator, record)
    if not own:
        file = move_to_agent(cluster, file)
    content = file.read_bytes()
    for damage in DAMAGES:
        file.write_bytes(content)
        SNAPSHOT_TABLE.put(coordinator.records, record)
        assert download() == content
        damage(file)
        with pytest.raises(Refused):
            download()
        assert snapshots.usable(coordinator) == []
        assert record.artifact in coordinator.publisher.spec("cp1").snapshots, "another host's copy may be intact"


def test_an_unreadable_file_is_refused_but_not_marked(cluster, coordinator):
    record = save(cluster, "a")
    snapshots.path(coordinator, record).unlink()
    snapshots.path(coordinator, record).mkdir()
    with pytest.raises(Refused):
        cluster.do(Backups().file(coordinator, "cp1", record.sha256, AsyncExitStack()))
    assert require_snapshot(coordinator.records, "a") == record


def test_snapshots_that_a_restored_coordinator_does_not_know_are_kept(cluster, coordinator):
    named, automatic = save(cluster, "a"), cluster.do(snapshots.create(coordinator))
    save(cluster, "b")
    for record in SNAPSHOT_TABLE.all(coordinator.records):
        SNAPSHOT_TABLE.delete(coordinator.records, record.name)
    coordinator.clock = lambda: automatic.created + 60
    save(cluster)
    assert {named.artifact, automatic.artifact} <= {*coordinator.publisher.spec("cp1").snapshots}
    with pytest.raises(Refused):
        cluster.do(snapshots.create(coordinator, "a"))
    assert cluster.do(snapshots.add(coordinator, snapshots.path(coordinator, named), "a")).artifact == named.artifact
    save(cluster)
    assert automatic.artifact not in coordinator.publisher.spec("cp1").snapshots


@pytest.mark.parametrize("recorded", [True, False])
def test_a_reset_keeps_a_snapshot_that_only_the_hosts_have(cluster, coordinator, recorded):
    """After a coordinator restore or a change of leader, the file is in the agent's directory, which a reset clears."""
    record = save(cluster, "a")
    own = snapshots.path(coordinator, record)
    move_to_agent(cluster, own)
    if not recorded:
        SNAPSHOT_TABLE.delete(coordinator.records, "a")
    cluster.stop_agent("cp1")
    cluster.do(ResetHost("cp1").run(coordinator))
    assert coordinator.publisher.spec("cp1").stage == "absent"
    assert files.sha256(own) == record.sha256


def test_a_reset_does_not_delete_the_only_copy_of_a_snapshot(simulate):
    cluster = simulate(3, 2)
    coordinator = cluster.coordinator
    record, check = save(cluster, "a"), OPERATION_TYPES["reset"].admission.check
    cluster.stop_agent("cp3")  # a healthy member is refused for the sake of the quorum
    for name in ("cp1", "cp2"):
        coordinator.publisher.update_host(name, snapshots=())
    check(ResetArguments("cp3"), coordinator)
    snapshots.path(coordinator, record).unlink()
    with pytest.raises(Refused, match="snapshot"):
        check(ResetArguments("cp3"), coordinator)
    check(ResetArguments("cp3", force=True), coordinator)
    coordinator.publisher.update_host("cp1", snapshots=(record.artifact,))
    check(ResetArguments("cp3"), coordinator)


def test_the_snapshots_of_an_ended_cluster_are_kept_with_their_key(cluster, coordinator, tmp_path):
    """pki/snapshots.key is replaced, and later deleted, if this host becomes one of another cluster's coordinators."""
    record, retired = save(cluster, "a"), coordinator.directory / "retired-1"
    coordinator.pki.retire_cluster()
    key = (retired / "snapshots.key").read_text()
    backup_file.decrypt_snapshot(retired / "snapshots" / record.artifact.name, tmp_path / "plain", key)
    assert files.sha256(tmp_path / "plain") == record.data_sha256


def test_the_snapshot_of_an_unfinished_restore_is_kept(cluster, coordinator):
    record = save(cluster)
    failed = OperationState("restore-1", "etcd-restore", "Restore", "failed", ())
    coordinator.records.put_operation(OperationRecord(failed, {"snapshot": record.name}))
    for _ in range(3):
        cluster.do(snapshots.create(coordinator))
    assert snapshots.path(coordinator, record).exists()
    delete = OPERATION_TYPES["etcd-snapshot-delete"]
    with pytest.raises(Refused):
        delete.admission.check(delete.arguments(record.name), coordinator)
    with pytest.raises(InvalidInput):
        delete.admission.check(delete.arguments("../other"), coordinator)


@pytest.mark.parametrize("has_snapshots", [False, True])
def test_a_missing_snapshot_key_is_created_unless_snapshots_need_it(cluster, coordinator, has_snapshots):
    if has_snapshots:
        save(cluster)
    key = coordinator.directory / "pki/snapshots.key"
    key.unlink(missing_ok=True)
    snapshots.ensure_key(coordinator)
    assert key.exists() is not has_snapshots


def asks_for_backup(coordinator: Coordinator) -> bool:
    overview = overview_of(coordinator)
    return any(each.command.startswith("kfctl backup") for each in overview.findings)


CHANGES: dict[str, Callable[[Coordinator], object]] = {
    "CA": lambda each: each.pki.ensure_key("kubernetes", 2, "ECDSA-P256"),
    "service account key": lambda each: each.pki.ensure_key("service-account", 2, "ECDSA-P256"),
    "encryption key": lambda each: each.pki.ensure_key("encryption", 2, "ECDSA-P256"),
    "snapshot key": lambda each: each.pki.rotate_snapshot_key(),
    "S3 credentials": lambda each: (each.directory / "s3-credentials").write_text("[default]"),
    "new operator": lambda each: each.records.put_operator(OperatorRecord("alice", ("key",), "admin")),
    "lowered role": lambda each: each.records.put_operator(OperatorRecord("alice", ("key",), "viewer")),
    "revoked operator": lambda each: each.records.delete_operator("alice"),
    "revoked host": lambda each: each.publisher.update_host("w1", key_hashes=()),
    "run mode": lambda each: each.publisher.update_host("cp1", run_modes={"etcd": "systemd"}),
    "hosts": lambda each: each.records.delete_host("w1"),
}


def test_doctor_reports_a_backup_that_no_longer_covers_a_restore(cluster, coordinator, tmp_path):
    assert not asks_for_backup(coordinator)
    save(cluster)
    assert asks_for_backup(coordinator), "snapshots exist, and no backup has their key"
    cluster.stop_agent("w1")
    for name, change in CHANGES.items():
        write_backup(coordinator.directory, tmp_path / "backup", PUBLIC)
        coordinator.pki.ensure_vip_key(2)
        assert not asks_for_backup(coordinator), name
        change(coordinator)
        assert asks_for_backup(coordinator), name
    with pytest.raises(InvalidInput):
        write_backup(coordinator.directory, tmp_path / "backup", "age1invalid")
    assert asks_for_backup(coordinator), "a failed backup does not count"
    restore_backup(tmp_path / "next", tmp_path / "backup", KEY, "192.0.2.2")
    assert not asks_for_backup(with_features(Coordinator(tmp_path / "next"))), (
        "it is covered by the backup that it came from"
    )
