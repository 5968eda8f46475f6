"""Automatic rebuilds of etcd members that lost their data: which member, when, and when not."""

from functools import partial

import pytest
from kubefort.errors import Refused, Unavailable
from kubefort.model.hosts import reasons
from kubefort.model.hosts.disks import MissingData
from kubefort.model.hosts.status import Check, Condition, Pending
from kubefort.model.operations.etcd_operation import RebuildEtcdArguments
from kubefort.model.operations.operation import AcceptDataArguments, VipMoveArguments
from kubefort_coordinator.core.engine.phase import DONE, Wait
from kubefort_coordinator.lifecycle.etcd_repair import decision as etcd_repair
from kubefort_coordinator.lifecycle.etcd_repair.rebuild import RetireEtcdMember
from kubefort_coordinator.lifecycle.hosts import host_health
from kubefort_coordinator.lifecycle.restore import accept_disks
from kubefort_coordinator.lifecycle.self_upgrade.operation import InstallPackages
from msgspec.structs import replace

LOST = "panic: tocommit(271) is out of range [lastIndex(0)]. Was the raft log corrupted, truncated, or lost?"
HANGS = Condition("etcd", False)
SLOW = Condition("etcd", False, unknown=True)


@pytest.fixture
def cluster(simulate):
    return simulate(3, 2)


def exited(log):
    return Condition("etcd", False, log=(log,))


def report(cluster, name, condition=None, **fields):
    """Have a host report this about etcd, whatever its member does. Without arguments, it reports the truth again."""

    def edit(spec, status):
        conditions = [condition if condition and one.name == "etcd" else one for one in status.conditions]
        return replace(status, conditions=tuple(conditions), **fields)

    cluster.host(name).edit_status = edit
    cluster.wait()


def corrupt(cluster, name):
    """Damage a member's database, which it notices at its next start."""
    cluster.power_off(name, cleanly=True)
    cluster.host(name).member.corrupt = True
    cluster.power_on(name)


def due(cluster, after=etcd_repair.CONFIRM_S):
    """Return the host whose member is due for a rebuild after `after` seconds without a change, or None."""
    cluster.wait()
    etcd_repair.member_to_rebuild(cluster.coordinator)
    cluster.wait(after)
    arguments = etcd_repair.member_to_rebuild(cluster.coordinator)
    return arguments and arguments.host


def waiting_for(cluster):
    cluster.wait(10)
    return cluster.operation().phases[0].waiting_for


def test_member_whose_disk_is_missing_is_rebuilt_only_after_that_is_accepted(cluster):
    def without_disk(missing, spec, status):
        if missing.token in spec.accepted_data:
            return status
        pending = (Pending("", reasons.DATA_MISSING, missing.summary),)
        return replace(status, missing_data=(missing,), pending=pending, converged=False)

    coordinator, host = cluster.coordinator, cluster.host("cp2")
    host.edit_status = partial(without_disk, MissingData("/var/lib/etcd", "/var/lib/etcd", "Configured", "a"))
    corrupt(cluster, "cp2")
    assert due(cluster) is None
    with pytest.raises(Refused, match="accept-data cp2"):
        cluster.start("rebuild-etcd", RebuildEtcdArguments("cp2", force=True))
    with pytest.raises(Refused, match="fstab"):
        accept_disks.check(AcceptDataArguments("cp2"), coordinator)
    host.edit_status = partial(without_disk, MissingData("/var/lib/etcd", "/var/lib/etcd", "Empty", "b"))
    assert due(cluster) is None
    earlier = accept_disks.AcceptDisks("cp2", directories=("/var/lib/kubelet",))
    assert (cluster.do(earlier.run(coordinator)), due(cluster)) == (DONE, None), "the operator has not seen this loss"
    phase = accept_disks.AcceptDisks("cp2", directories=("/var/lib/etcd",))
    assert isinstance(cluster.do(phase.run(coordinator)), Wait)
    assert due(cluster) == "cp2"
    assert cluster.do(phase.run(coordinator)) == DONE


def test_member_is_rebuilt_once_data_loss_is_confirmed(cluster):
    assert due(cluster) is None
    report(cluster, "cp2", exited(LOST))
    assert due(cluster, after=etcd_repair.CONFIRM_S - 1) is None
    assert due(cluster, after=1) == "cp2"


def test_automatic_rebuilds_stop_at_the_limit_of_old_copies(cluster):
    for warning, parameter, rebuilt in (
        ("EtcdOldData", "", "cp2"),
        ("EtcdOldDataLimit", "", None),
        ("WatcherFailed", "etcd-data", None),
        ("WatcherFailed", "bgp", "cp2"),
    ):
        report(cluster, "cp2", exited(LOST), warnings=(Check(warning, "warning", "", parameter=parameter),))
        assert due(cluster) == rebuilt, (warning, parameter)


def test_member_that_is_slow_or_exited_for_another_reason_is_not_rebuilt(cluster):
    for condition in (HANGS, exited("write: no space left on device")):
        report(cluster, "cp2", condition)
        assert due(cluster, 3600) is None


def test_no_rebuild_without_quorum_or_if_another_member_may_be_down(cluster):
    for name in ("cp1", "cp2"):
        report(cluster, name, exited(LOST))
    assert due(cluster, 3600) is None
    report(cluster, "cp1")
    report(cluster, "cp3", HANGS)
    assert due(cluster, 3600) is None
    report(cluster, "cp3")
    cluster.stop_agent("cp3")
    assert due(cluster, 3600) is None
    cluster.start_agent("cp3")
    assert due(cluster) == "cp2"


def test_the_only_member_is_never_rebuilt(simulate):
    cluster = simulate(1, 2)
    corrupt(cluster, "cp1")
    assert due(cluster, 3600) is None
    with pytest.raises(Refused, match=r"only etcd member.*cp1"):
        cluster.start("rebuild-etcd", RebuildEtcdArguments("cp1", force=True))


def test_no_rebuild_while_another_operation_runs(cluster):
    cluster.host("cp3").is_silent = True
    report(cluster, "cp2", exited(LOST))
    cluster.start("vip-move", VipMoveArguments("cp3"))
    assert (due(cluster), cluster.operation().status) == (None, "running")
    cluster.abort()
    assert due(cluster) == "cp2"


def test_rebuild_sets_data_aside_then_replaces_and_promotes_the_member(cluster):
    host = cluster.host("cp2")
    corrupt(cluster, "cp2")
    host.is_stuck = True
    id = cluster.start("rebuild-etcd", RebuildEtcdArguments("cp2")).id
    assert "cp2" in waiting_for(cluster)
    assert (host.spec.etcd, host.spec.stage, cluster.etcd.log) == (None, "node", [])
    host.is_stuck = False
    assert cluster.finish().status == "succeeded"
    assert cluster.etcd.log == ["remove cp2", "add https://192.0.2.2:2380", "promote cp2"]
    assert host.spec.etcd.initial_cluster_state == "existing"
    assert [name for name, _ in host.spec.etcd.initial_cluster] == ["cp1", "cp3", "cp2"]
    assert [event.reason for event in cluster.events()].count("EtcdMemberRetired") == 1

    corrupt(cluster, "cp2")
    assert due(cluster) is None, "repeated corruption points to a bad disk"
    assert due(cluster, etcd_repair.RETRY_INTERVAL_S["succeeded"]) == "cp2"

    assert cluster.run("rebuild-etcd", RebuildEtcdArguments("cp2")).status == "succeeded"
    corrupt(cluster, "cp2")
    assert due(cluster) is None
    rebuilt = cluster.coordinator.records.require_operation(id)
    restored = replace(rebuilt.state, id="etcd-restore-99", kind="etcd-restore", created=cluster.now)
    cluster.coordinator.records.put_operation(replace(rebuilt, state=restored))
    assert due(cluster) == "cp2", "a restore removes every member, however new"


def test_rebuild_waits_until_the_member_can_be_removed_safely(cluster):
    corrupt(cluster, "cp2")
    cluster.host("cp3").member.errors = ("corrupt",)
    cluster.start("rebuild-etcd", RebuildEtcdArguments("cp2"))
    assert (
        waiting_for(cluster) == "the other etcd members (etcd has no quorum: 1 of 3 members are healthy, 2 are needed)"
    )
    assert cluster.host("cp2").spec.etcd is not None
    cluster.abort()
    assert due(cluster, 3600) is None, "an aborted rebuild is not repeated"


def test_no_member_is_retired_without_space_for_its_new_data(cluster):
    report(cluster, "cp2", etcd_free_mib=100)
    corrupt(cluster, "cp2")
    cluster.start_controller("scheduler")
    cluster.wait(120)
    assert "has 100 MiB free" in cluster.operation("rebuild-etcd").error
    assert cluster.host("cp2").spec.etcd is not None


def test_healthy_member_is_rebuilt_only_with_force(cluster):
    with pytest.raises(Refused, match="kfctl etcd rebuild cp2 --force"):
        cluster.start("rebuild-etcd", RebuildEtcdArguments("cp2"))
    with pytest.raises(Refused, match="w1 has no etcd member"):
        cluster.start("rebuild-etcd", RebuildEtcdArguments("w1"))
    assert cluster.start("rebuild-etcd", RebuildEtcdArguments("cp2", force=True), dry_run=True).phases


def test_self_upgrade_waits_if_etcd_cannot_tolerate_stopping_the_member(cluster):
    report(cluster, "cp3", HANGS)
    outcome = cluster.do(InstallPackages("cp1", "2.0", 60).run(cluster.coordinator))
    assert isinstance(outcome, Wait)
    assert outcome.what.startswith("etcd to ")


def test_member_that_only_misses_the_coordinators_request_is_not_retired(cluster):
    cluster.host("cp2").member.errors = ("timeout",)
    report(cluster, "cp2", SLOW)
    with pytest.raises(Refused):
        cluster.start("rebuild-etcd", RebuildEtcdArguments("cp2"))
    assert isinstance(cluster.do(RetireEtcdMember("cp2").run(cluster.coordinator)), Wait)
    assert cluster.host("cp2").spec.etcd is not None


def test_a_host_is_not_blamed_for_the_member_of_another(cluster):
    """An automatic revert does not count the time in which the health check raises Unavailable."""
    cluster.host("cp2").member.errors = ("corrupt",)
    assert cluster.do(host_health.etcd_blocker(cluster.coordinator, "cp2"))
    with pytest.raises(Unavailable):
        cluster.do(host_health.etcd_blocker(cluster.coordinator, "cp1"))
