"""Restoring etcd after a loss of quorum, and refusing to replace an etcd that has quorum."""

import pytest
from kubefort.errors import KubefortError, Refused, Unavailable
from kubefort.model.hosts import reasons
from kubefort.model.hosts.spec import EtcdMembership, EtcdRestore
from kubefort.model.hosts.status import Pending
from kubefort.model.operations.etcd_operation import (
    STOP_PHASE,
    RebuildEtcdArguments,
    RestoreArguments,
    SnapshotArguments,
)
from kubefort.model.operations.operation import OperationState, PhaseState
from kubefort_coordinator.core.state.records.documents import OperationRecord
from kubefort_coordinator.lifecycle.backups import snapshots
from kubefort_coordinator.lifecycle.backups.records import SNAPSHOT_TABLE, require_snapshot
from kubefort_coordinator.lifecycle.etcd_repair import decision as etcd_repair
from kubefort_coordinator.lifecycle.restore import etcd as restore
from msgspec.structs import replace

from tests.explore import callers
from tests.explore.host import SILENCE_S, Host
from tests.explore.restores import enrol_with_empty_disk, lose_hosts

SURVIVORS = ("cp2", "w1")


@pytest.fixture
def cluster(simulate):
    """Return a cluster with the snapshot "good". Its endpoint is the address of cp1."""
    cluster = simulate(3, 1, vip=None)
    assert cluster.run("etcd-snapshot", SnapshotArguments("good")).error == ""
    return cluster


def lose_majority(cluster):
    cluster.power_off("cp1", "cp3", cleanly=True)


def perform(cluster, **changes):
    return cluster.run("etcd-restore", RestoreArguments(**{"snapshot": "good"} | changes))


def was_stopped(cluster):
    return any(spec.etcd is None for spec in cluster.host("cp2").specs)


def sources(cluster):
    """Return what cp2 was told to restore."""
    return {spec.etcd.restore for spec in cluster.host("cp2").specs if spec.etcd and spec.etcd.restore}


def wait_in(cluster, name):
    cluster.wait_until(lambda: any(phase.name == name and phase.waiting_for for phase in cluster.operation().phases))


def member_to_rebuild(cluster):
    """Return the rebuild that is due if nothing changes until a loss is confirmed."""
    etcd_repair.member_to_rebuild(cluster.coordinator)
    cluster.wait(etcd_repair.CONFIRM_S)
    return etcd_repair.member_to_rebuild(cluster.coordinator)


@pytest.mark.parametrize("snapshot", ["good", ""])
def test_restore_runs_on_the_surviving_hosts(cluster, snapshot):
    cluster.api.put("configmaps", {"metadata": {"name": "later"}})
    lose_majority(cluster)
    state = perform(cluster, snapshot=snapshot)
    assert (state.status, state.error) == ("succeeded", "")
    assert (cluster.api.get("configmaps", "later") is None) == bool(snapshot)
    records = cluster.coordinator.records
    memberships = [spec.etcd for spec in cluster.host("cp2").specs]
    first_after_the_stop = next(filter(None, memberships[memberships.index(None) :]))
    assert first_after_the_stop.restore == EtcdRestore(require_snapshot(records, "good").data if snapshot else None)
    assert (memberships[-1].initial_cluster, memberships[-1].restore) == ((("cp2", "https://192.0.2.2:2380"),), None)
    assert records.require_cluster().cluster.endpoint == "192.0.2.2:6443"
    assert all("kubelet" in cluster.host(name).spec.restarts for name in SURVIVORS)
    # The other hosts stop their control planes when they reconnect, and then join the new etcd cluster.
    assert records.require_host("cp1").etcd is None
    assert member_to_rebuild(cluster) is None
    cluster.power_on("cp1")
    assert member_to_rebuild(cluster) == RebuildEtcdArguments("cp1")


def test_restore_fails_without_changes_if_a_host_disconnects(cluster):
    lose_majority(cluster)
    cluster.start("etcd-restore", RestoreArguments("cp2", SURVIVORS, ""))
    cluster.stop_agent("w1")
    assert ("w1 disconnected" in cluster.finish().error, was_stopped(cluster)) == (True, False)
    assert perform(cluster, snapshot="").status == "succeeded"


def test_a_dead_host_that_still_looks_connected_is_left_out(cluster):
    lose_majority(cluster)
    cluster.power_off("w1")
    died = cluster.now
    state = cluster.start("etcd-restore", RestoreArguments(snapshot="good"))
    assert cluster.now - died >= SILENCE_S, "the coordinator waits for w1"
    record = cluster.coordinator.records.require_operation(state.id)
    assert (record.hosts, record.arguments["host"]) == (("cp2",), "cp2")


def test_a_connected_host_that_does_not_report_blocks_the_restore(cluster):
    lose_majority(cluster)
    cluster.host("w1").is_silent = True
    with pytest.raises(Unavailable, match="w1"):
        perform(cluster, host="cp2", hosts=SURVIVORS)
    assert cluster.operation().kind == "etcd-snapshot"


def test_a_restore_needs_a_connected_control_plane_host(cluster):
    lose_majority(cluster)
    cluster.stop_agent("cp2")
    with pytest.raises(Refused, match="kfctl token create --role control-plane"):
        perform(cluster)


def test_etcd_with_quorum_is_replaced_only_with_discard(cluster):
    state = perform(cluster)
    assert (state.status, "quorum" in state.error, was_stopped(cluster)) == ("failed", True, False)
    assert "--discard-current-data" in state.hint
    cluster.simulation.promises.may_lose_data = True
    assert (perform(cluster, discard=True).status, was_stopped(cluster)) == ("succeeded", True)
    assert cluster.host("cp2").spec.snapshots[-1].name.startswith("before-restore-")


def test_only_the_restoring_host_can_fetch_the_decrypted_data(cluster):
    def fetch(name, sha256):
        return b"".join(part.chunk for part in cluster.call("FetchArtifact", cluster.host(name), sha256=sha256))

    coordinator = cluster.coordinator
    record = require_snapshot(coordinator.records, "good")
    assert fetch("cp1", record.sha256) == snapshots.path(coordinator, record).read_bytes()
    with pytest.raises(KubefortError, match="no bundle has the artifact"):
        fetch("cp1", record.data_sha256)
    coordinator.publisher.update_host("cp1", etcd=EtcdMembership((), "new", "t", EtcdRestore(record.data)))
    assert fetch("cp1", record.data_sha256).startswith(b"etcd")
    with pytest.raises(KubefortError, match="no bundle has the artifact"):
        fetch("w1", record.data_sha256)


def test_only_control_plane_host_is_restored_onto_an_empty_disk(simulate):
    cluster = simulate(1, 0)
    assert cluster.run("etcd-snapshot", SnapshotArguments("good")).error == ""
    lose_hosts(cluster, "cp1")
    join = enrol_with_empty_disk(cluster, Host("cp1", "192.0.2.1"))
    cluster.wait_until(lambda: cluster.coordinator.records.require_host("cp1").stage == "etcd")
    state = perform(cluster, host="cp1", hosts=("cp1",))
    assert (state.status, state.error) == ("succeeded", "")
    assert cluster.operation(join).status == "aborted"
    assert cluster.coordinator.records.require_host("cp1").joined


@pytest.mark.parametrize("file_name", ["good.tar", "renamed"])
def test_a_snapshot_whose_file_is_gone_is_restored_after_its_import(cluster, tmp_path, file_name):
    """A restored coordinator has the records of its snapshots, but not their files."""

    def listed():
        return [(one.name, one.verified > 0) for one in callers.overview(cluster).snapshots]

    lose_majority(cluster)
    coordinator = cluster.coordinator
    file = snapshots.path(coordinator, require_snapshot(coordinator.records, "good")).move(tmp_path / file_name)
    assert listed() == [("good", False)]
    with pytest.raises(Refused, match="kfctl etcd snapshot add"):
        perform(cluster)
    cluster.do(snapshots.add(coordinator, file))
    assert (listed(), was_stopped(cluster)) == ([("good", True)], False)
    assert perform(cluster).status == "succeeded"


@pytest.mark.parametrize("snapshot", ["good", ""])
def test_nothing_stops_until_the_host_has_tested_the_restore(cluster, snapshot):
    lose_majority(cluster)
    host = cluster.host("cp2")
    host.edit_status = lambda spec, status: replace(status, restore_check="")
    cluster.start("etcd-restore", RestoreArguments(snapshot=snapshot))
    wait_in(cluster, restore.TryRestore.name)
    assert host.spec.restore_check
    cluster.abort()
    assert host.spec.restore_check is None, "the host deletes the decrypted snapshot"
    failure = Pending("restore-check", reasons.RESTORE_CHECK_FAILED, "no space left on device")
    host.edit_status = lambda spec, status: replace(status, restore_check="", converged=False, pending=(failure,))
    assert failure.message in perform(cluster, snapshot=snapshot).error
    assert not was_stopped(cluster)


def test_the_data_of_a_host_can_be_restored_after_an_abort(cluster):
    def pending_without_etcd(pending):
        return lambda spec, status: status if spec.etcd else replace(status, converged=False, pending=(pending,))

    lose_majority(cluster)
    host = cluster.host("cp2")
    host.edit_status = pending_without_etcd(Pending("", reasons.COMPARING, "comparing"))
    cluster.start("etcd-restore", RestoreArguments(snapshot="good"))
    wait_in(cluster, STOP_PHASE)
    cluster.abort()
    host.edit_status = pending_without_etcd(Pending("snapshot good", reasons.RECONCILE_FAILED, "the disk is full"))
    state = perform(cluster, snapshot="", host="cp2")
    assert (state.status, state.error, sources(cluster)) == ("succeeded", "", {EtcdRestore()})


def test_a_member_that_an_aborted_restore_stopped_is_not_rebuilt(cluster):
    coordinator = cluster.coordinator
    coordinator.publisher.update_host("cp3", etcd=None)
    assert member_to_rebuild(cluster) == RebuildEtcdArguments("cp3")
    phases = (PhaseState(STOP_PHASE, "Stop", "done", 1.0, 2.0),)
    aborted = OperationState("etcd-restore-9", "etcd-restore", "Restore", "aborted", phases)
    coordinator.records.put_operation(OperationRecord(aborted, {}, ("cp1", "cp2", "cp3")))
    assert member_to_rebuild(cluster) is None
    coordinator.publisher.update_host("cp1", etcd=EtcdMembership((), "new", "restored-1"))
    (warning,) = restore.warnings(RestoreArguments("cp1", ("cp1", "cp2", "cp3")), coordinator)
    assert "member.before-restored-1" in warning


def test_a_resumed_restore_does_not_replace_an_etcd_that_has_recovered(cluster, monkeypatch):
    async def fail(*_):
        raise Refused("interrupted")

    lose_majority(cluster)
    with monkeypatch.context() as patch:
        patch.setattr(restore.StopControlPlanes, "run", fail)
        first = perform(cluster, host="cp2", hosts=SURVIVORS)
    assert "interrupted" in first.error
    cluster.power_on("cp1")
    again = perform(cluster, host="cp2", hosts=SURVIVORS)
    assert (again.id, "--discard-current-data" in again.hint, was_stopped(cluster)) == (first.id, True, False)


def test_a_restore_accounts_for_what_happened_after_the_snapshot(cluster):
    cluster.api.put("secrets", {"metadata": {"name": "password", "namespace": "default"}})
    cluster.api.patch("nodes", cluster.node("w1"), {"spec": {"unschedulable": True}})
    assert cluster.run("etcd-snapshot", SnapshotArguments("old")).error == ""
    lose_majority(cluster)
    coordinator = cluster.coordinator
    saved = replace(require_snapshot(coordinator.records, "old"), encryption_keys=("secretbox:key3",), cas=("old",))
    SNAPSHOT_TABLE.put(coordinator.records, saved)
    coordinator.pki.ensure_key("encryption", 2, "ECDSA-P256")
    encrypted = replace(coordinator.records.require_cluster().cluster, encryption_at_rest=True)
    coordinator.publisher.update_cluster(
        cluster=encrypted, key_versions={"encryption": 2}, revision=saved.revision + 10**9
    )
    for unconfirmed, message in ((True, "kfctl restore"), (False, "key3")):
        coordinator.publisher.update_cluster(unconfirmed=unconfirmed)
        with pytest.raises(Refused, match=message):
            perform(cluster, snapshot="old")
    SNAPSHOT_TABLE.put(
        coordinator.records, replace(saved, encryption_keys=(*coordinator.pki.encryption_key_names((1,)),))
    )
    state = perform(cluster, snapshot="old")
    assert (state.status, state.error) == ("succeeded", "")
    assert any("different cluster CA" in warning for warning in state.warnings)
    assert any("w1" in phase.warnings for phase in state.phases if phase.name == restore.ReportOldNodes.name)
    assert "PATCH secrets/password" in map(str, cluster.writes), "it is encrypted with the current key again"
    assert sources(cluster) == {EtcdRestore(saved.data, 10**9)}
