"""What an earlier or a waiting operation has left behind does not decide what happens next."""

import json
import time

import pytest
from kubefort.errors import Refused
from kubefort.model.operations.etcd_operation import RebuildEtcdArguments, SnapshotArguments
from kubefort.model.operations.operation import (
    ApplyArguments,
    ConfigureArguments,
    DrainSettings,
    RenewArguments,
    ResetArguments,
    RestartArguments,
)
from kubefort.model.reports.health import Finding
from kubefort.model.settings.cluster import HostKubelet
from kubefort_coordinator.core.engine import planner
from kubefort_coordinator.lifecycle.apply.planner import PLANNER
from kubefort_coordinator.lifecycle.backups.phases import CopySnapshots
from kubefort_coordinator.lifecycle.backups.records import LEFT_OUT, SNAPSHOT_TABLE, LeftOut
from kubefort_coordinator.lifecycle.nodes import left_cordoned
from kubefort_coordinator.lifecycle.restore import prepare
from kubefort_coordinator.lifecycle.rollout import cordon
from msgspec.structs import replace

from tests.explore import callers
from tests.explore.rollouts import (
    closed_window,
    protect_pod,
    runs,
    upgrade,
    upgrade_arguments,
)
from tests.explore.templates import NEW, OLD
from tests.support.kfctl.fixes import findings

LATER = "v1.36.3"
BLOCKED = DrainSettings(timeout_s=0.0)


def found(cluster, later_s=0.0):
    overview = callers.overview(cluster)
    overview = replace(overview, time=overview.time + later_s)
    return {each.reason: each for each in findings(overview) if each.reason.startswith(("Operation", "Upgrade"))}


def commands(problem: Finding) -> list[str]:
    return [" ".join(each.arguments[1:]) for each in problem.fixes if each.kind == "run"]


def waits_in(cluster, id, name):
    cluster.wait_until(
        lambda: any(phase.name == name and phase.waiting_for for phase in cluster.operation(id).phases), within=600
    )


def test_a_paused_host_does_not_stop_snapshots(simulate, monkeypatch):
    async def fail(*_):
        raise Refused("no")

    cluster, wanted = simulate(3, 0), SnapshotArguments(scheduled=True)
    cluster.call("PauseHost", name="cp2", seconds=36 * 3600)
    assert cluster.run("etcd-snapshot", wanted).status == "succeeded"
    monkeypatch.setattr(CopySnapshots, "run", fail)
    for _ in range(2):  # a failure after the save does not keep the next request from saving
        cluster.wait(1)
        assert cluster.run("etcd-snapshot", wanted).status == "failed"
    assert len(SNAPSHOT_TABLE.all(cluster.coordinator.records)) == 3


def test_a_worker_that_died_after_its_switch_is_drained_by_the_next_upgrade(cluster):
    def freeze(spec, status):
        switched = spec.upgrade is not None and spec.upgrade.step == "node"
        return replace(status, observed_generation=spec.generation - 1) if switched else status

    worker, coordinator = cluster.host("w1"), cluster.coordinator
    worker.edit_status = freeze
    id = cluster.start("upgrade", upgrade_arguments()).id
    cluster.wait_until(lambda: coordinator.records.require_host("w1").attempt is not None)
    cluster.stop_agent("w1")
    cluster.wait(5)
    assert commands(found(cluster, 600)["OperationWaiting"]) == [f"operation abort {id}"]
    cluster.abort()
    assert cordon.orphaned(coordinator) == []  # its kubelet restarts when it returns
    (left,) = cluster.do(left_cordoned.problems(coordinator, ["w1", "w2"]))
    assert (left.hosts, left.fixes[0].kind, commands(left)) == (("w1",), "power-on", [])
    assert commands(found(cluster)["UpgradeUnfinished"]) == [f"upgrade apply {NEW}", "upgrade rollback"]

    assert upgrade(cluster, skipped=("w1",)).status == "succeeded"
    assert commands(found(cluster)["UpgradeUnfinished"]) == [f"upgrade apply {NEW}"]
    worker.edit_status = None
    cluster.start_agent("w1")
    cluster.add_bundle(LATER)
    protect_pod(cluster, "db", "w1")
    assert (upgrade(cluster, version=LATER, drain=BLOCKED).status, runs(worker.spec)) == ("paused", NEW)


def test_a_rollback_leaves_alone_a_worker_that_is_further_behind(cluster):
    assert upgrade(cluster, skipped=("w2",)).status == "succeeded"
    cluster.add_bundle(LATER)
    allow = protect_pod(cluster, "db", "w1")
    assert upgrade(cluster, version=LATER, drain=BLOCKED).status == "paused"
    allow()
    assert upgrade(cluster, rollback=True).status == "succeeded"
    assert {runs(spec) for spec in cluster.host("w2").specs} == {OLD}


def test_an_upgrade_that_waits_for_its_window_lets_repairs_go_first(simulate):
    cluster = simulate(3, 2)
    id = cluster.start("upgrade", upgrade_arguments(gate=closed_window())).id
    waits_in(cluster, id, "gate")
    assert (found(cluster, 86400), cluster.coordinator.hosts.are_busy()) == ({}, False)
    assert cluster.run("rebuild-etcd", RebuildEtcdArguments("cp3", force=True)).status == "succeeded"
    waits_in(cluster, id, "gate")
    cluster.power_off("w1", cleanly=True)
    assert cluster.run("reset", ResetArguments("w1", successor="w3")).status == "succeeded"
    cluster.join("w3")
    assert cluster.finish("join").status == "succeeded"
    waits_in(cluster, id, "gate")
    state = cluster.finish(id)
    assert (state.error, found(cluster)) == ("", {})
    drained = [each.host for each in state.phases if each.name == "upgrade-nodes"]
    assert sorted(drained) == ["cp1", "cp2", "cp3", "w2", "w3"]


@pytest.mark.parametrize(
    ("kind", "arguments", "changed"),
    [
        ("restart", RestartArguments("kubelet", hosts=("w1", "w2"), groups=(("w1",),)), {"w2"}),
        ("restart", RestartArguments("kubelet", hosts=("w1",)), set()),
        ("renew", RenewArguments(hosts=("cp3",)), set()),
        ("configure", ConfigureArguments(kubelets={"w1": HostKubelet({"maxPods": 50})}), set()),
    ],
)
def test_a_rollout_skips_a_host_that_is_removed_while_it_waits(simulate, kind, arguments, changed):
    cluster, removed = (simulate(3, 0), "cp3") if kind == "renew" else (simulate(1, 2), "w1")
    id = cluster.start(kind, replace(arguments, gate=closed_window())).id
    waits_in(cluster, id, "gate")
    assert cluster.run("reset", ResetArguments(removed, force=True, drain=DrainSettings())).status == "succeeded"
    state = cluster.finish(id)
    assert (state.status, state.error) == ("succeeded", "")
    assert {
        each.host for each in state.phases if each.name in ("restart", "renew-certificates", "reconfigure")
    } == changed


def test_fencing_can_be_changed_while_an_apply_waits(simulate):
    def apply(**settings):
        components = {"kube-scheduler": {"extraArgs": {"v": "4"}}}
        file = {"apiVersion": "kubefort.dev/v1", "kind": "Cluster", "components": components, **settings}
        arguments = ApplyArguments("cluster.yaml", json.dumps(file).encode(), gate=gate)
        plan = cluster.do(lambda: planner.start(PLANNER, arguments, cluster.runner, cluster.coordinator))
        return [each.id for each in plan.operations]

    cluster, gate = simulate(1, 1), closed_window()
    (id,) = apply()
    waits_in(cluster, id, "gate")
    for enabled in (True, False):
        (change,) = apply(fencing={"enabled": enabled})
        cluster.finish(change)
        assert cluster.coordinator.records.require_cluster().cluster.fencing.enabled == enabled
    assert (cluster.operation(id).status, cluster.finish(id).status) == ("running", "succeeded")


def test_a_pause_is_reported_and_a_resume_checks_again(cluster):
    coordinator, runner = cluster.coordinator, cluster.runner
    id = cluster.start("restart", RestartArguments("kubelet", gate=closed_window())).id
    waits_in(cluster, id, "gate")
    cluster.call("AbortOperation", id=id, pause=True)
    cluster.finish(id)
    assert commands(found(cluster)["OperationPaused"]) == [f"operation resume {id}", f"operation abort {id}"]
    coordinator.publisher.update_host("w2", paused_until=time.time() + 3600)
    with pytest.raises(Refused):
        runner.resume(id)
    assert runner.state(id).status == "paused"


def test_a_removal_is_not_resumed_after_its_host_has_returned(cluster):
    cluster.stop_agent("w1")
    arguments = ResetArguments("w1", force=True, drain=DrainSettings())
    id = cluster.do(lambda: cluster.runner.pause(cluster.runner.begin("reset", arguments).id)).id
    fixes = found(cluster)["OperationPaused"].fixes
    assert [(each.arguments[2], each.destructive) for each in fixes] == [("abort", False), ("resume", True)]
    cluster.start_agent("w1")
    assert commands(found(cluster)["OperationPaused"]) == [f"operation abort {id}"]
    with pytest.raises(Refused):
        cluster.resume(id)


def test_the_stored_state_names_the_hosts_to_keep_off(simulate):
    cluster = simulate(3, 0)
    coordinator = cluster.coordinator
    assert prepare.describe(coordinator).replica.keep_off == ()
    coordinator.publisher.update_host("cp2", parts=LEFT_OUT.entry(LeftOut()))
    coordinator.publisher.update_host("cp3", key_hashes=())
    assert prepare.describe(coordinator).replica.keep_off == ("cp2", "cp3")
