"""Node upgrades: rollout order, etcd leadership transfer, and the minimum healthy time."""

import pytest
from kubefort.errors import Refused
from kubefort.model.operations.operation import GateSettings, UpgradeArguments
from kubefort_coordinator.core.state.records.documents import NodeUpgradeState, UpgradeRecord
from kubefort_coordinator.lifecycle import rollout
from kubefort_coordinator.lifecycle.hosts import etcd_members as membership
from kubefort_coordinator.lifecycle.hosts.host_health import kubelet_blocker, stability_blocker
from kubefort_coordinator.lifecycle.rollout.gate import HealthGate
from kubefort_coordinator.lifecycle.upgrade import rollback
from kubefort_coordinator.lifecycle.upgrade.node_phases import UpgradeNodes
from kubefort_coordinator.lifecycle.upgrade.operation import make_plan
from msgspec.structs import replace

from tests.explore.rollouts import (
    protect_pod,
    roll_back,
    upgrade_arguments,
    wait_for,
)
from tests.explore.templates import NEW, OLD

HOSTS = ("cp1", "cp2", "cp3")


@pytest.fixture
def cluster(simulate):
    return simulate(3, 1)


@pytest.mark.parametrize(("leader", "log"), [("cp1", ["cp2 leads"]), ("cp2", []), ("cp3", [])])
def test_only_the_leader_transfers_leadership(cluster, leader, log):
    coordinator, cluster.etcd.leader = cluster.coordinator, cluster.host(leader).member.id
    assert cluster.do(membership.prepare_stop(coordinator, coordinator.records.require_host("cp1"))) is None
    assert cluster.etcd.log == log


def test_no_member_restarts_while_another_is_unhealthy(cluster):
    allow = protect_pod(cluster, "web", "cp2")
    cluster.start("upgrade", upgrade_arguments())
    wait_for(cluster, "default/web")
    cluster.host("cp3").member.errors = ("corrupt",)
    allow()
    wait_for(cluster, "1 of the other etcd members are healthy, and 2 are needed")
    assert cluster.coordinator.records.require_host("cp2").node_upgrade.step == "artifacts"


def test_an_upgraded_node_is_awaited_until_it_is_ready(cluster):
    not_ready = {"type": "Ready", "status": "False", "message": "no CNI"}
    cluster.api.pin("nodes", cluster.node("w1"), {"status": {"conditions": [not_ready]}})
    wait = cluster.do(kubelet_blocker(cluster.coordinator, "w1", OLD))
    assert wait == "node w1 to be Ready (the node w1 is not Ready: no CNI)"
    cluster.api.unpin("nodes", cluster.node("w1"))
    assert cluster.do(kubelet_blocker(cluster.coordinator, "w1", OLD)) is None


def test_minimum_healthy_time_ignores_clock_changes(cluster, monkeypatch):
    async def healthy(*_):
        return ""

    monkeypatch.setattr("kubefort_coordinator.lifecycle.hosts.host_health.node_blocker", healthy)
    for offset in (0, 3600, -3600):
        cluster.coordinator.clock = lambda offset=offset: cluster.now + offset
        assert cluster.do(stability_blocker(cluster.coordinator, "w1", OLD)) == "w1 to stay healthy"
    cluster.wait(3)
    assert cluster.do(stability_blocker(cluster.coordinator, "w1", OLD)) is None


@pytest.mark.parametrize(
    ("changes", "batches"),
    [
        ({}, "ab cd ef g"),
        ({"groups": (("e",), ("c", "a", "b"))}, "e ca b df g"),
        ({"groups": (("e", "f"),), "max_unavailable": "50%"}, "ef abcd g"),
        ({"skipped": ("a", "g"), "max_unavailable": "100%"}, "bcdef"),
    ],
)
def test_workers_are_batched_by_group(cluster, changes, batches):
    record = cluster.coordinator.records.require_host("w1")
    for name in "abcdefg":
        cluster.coordinator.records.put_host(replace(record, name=name))
    arguments = UpgradeArguments(**{"version": NEW, "hosts": (*HOSTS, *"abcdefg"), "max_unavailable": "2", **changes})
    assert make_plan(arguments, cluster.coordinator).workers == tuple(map(tuple, batches.split()))


def test_gate_after_the_canaries_uses_the_soak_time(cluster):
    arguments = UpgradeArguments(NEW, gate=GateSettings(settle_s=2.0, soak_s=3600.0), groups=(("a", "b"), ("c", "d")))

    def settle_times(*order: rollout.Batch) -> list[float]:
        phases = rollout.phases(
            arguments, cluster.coordinator, lambda batch: [UpgradeNodes(hosts=batch)], order=order, require_healthy=True
        )
        return [each.settings.settle_s for each in phases if isinstance(each, HealthGate)]

    assert settle_times(("a",), ("b",), ("c", "d"), ("e",)) == [2.0, 2.0, 3600.0, 2.0, 2.0]
    assert settle_times(("a", "b")) == [2.0, 3600.0]


def test_rollback_is_refused_once_all_etcd_members_run_the_next_minor(cluster):
    coordinator, wanted = cluster.coordinator, UpgradeArguments(OLD, hosts=(*HOSTS, "w1"), rollback=True)
    cluster.add_bundle(OLD, "3.5.9")
    cluster.stop_agent(*HOSTS)  # only the records decide
    coordinator.publisher.update_cluster(upgrade=UpgradeRecord(OLD, NEW, HOSTS, (("w1",),), "before.db"))
    for name, step in zip(HOSTS, ("node", "node", "artifacts"), strict=True):
        coordinator.publisher.update_host(name, node_upgrade=NodeUpgradeState(NEW, step))
    rollback.check(wanted, coordinator)
    assert rollback.make_plan(wanted, coordinator).control_planes == ("cp2", "cp1")
    coordinator.publisher.update_host("cp3", node_upgrade=NodeUpgradeState(NEW, "node"))
    with pytest.raises(Refused, match=r"3\.6\.13.*3\.5\.9") as refused:
        rollback.check(wanted, coordinator)
    assert "kfctl restore --snapshot before.db" in refused.value.hint


def test_rollback_takes_the_canaries_first_and_the_other_workers_in_reverse(cluster):
    coordinator, record = cluster.coordinator, cluster.coordinator.records.require_host("w1")
    for name in "abc":
        coordinator.records.put_host(replace(record, name=name))
        coordinator.publisher.update_host(name, node_upgrade=NodeUpgradeState(NEW, "node"))
    coordinator.publisher.update_cluster(upgrade=UpgradeRecord(OLD, NEW, HOSTS, (("a",), ("b",), ("c",))))
    wanted = UpgradeArguments(OLD, rollback=True, groups=(("a",),), max_unavailable="2")
    assert rollback.make_plan(wanted, coordinator).workers == (("a",), ("c", "b"))


def test_host_rolls_back_if_its_api_server_never_started(simulate):
    cluster = simulate(1, 1)
    host = cluster.host("cp1")
    host.bad_releases["kube-apiserver"] = {NEW}
    cluster.start("upgrade", upgrade_arguments())
    cluster.wait_until(lambda: host.logs)
    state = roll_back(cluster)
    assert (state.status, host.running["kube-apiserver"].release) == ("succeeded", OLD), state.error


def test_virtual_ip_holder_is_the_last_control_plane_host(cluster):
    plan = make_plan(
        rollout.resolve(UpgradeArguments(NEW, hosts=(*HOSTS, "w1")), cluster.coordinator), cluster.coordinator
    )
    assert plan.control_planes == ("cp2", "cp3", "cp1")
    assert plan.workers == (("w1",),)
