"""What an earlier or a waiting operation has left behind does not decide what happens next."""

import json
import time
from collections.abc import AsyncIterator
from pathlib import Path

import pytest
from kubefort.diagnosis import operations
from kubefort.errors import Refused
from kubefort.model.hosts.spec import NodeSpec
from kubefort.model.hosts.status import NodeStatus
from kubefort.model.operations.etcd_operation import RebuildEtcdArguments, SnapshotArguments
from kubefort.model.operations.operation import (
    ApplyArguments,
    ConfigureArguments,
    DrainSettings,
    GateSettings,
    RenewArguments,
    ResetArguments,
    RestartArguments,
    RolloutOptions,
)
from kubefort.model.operations.power_record import PowerRecord
from kubefort.model.reports.health import Finding
from kubefort.model.settings.cluster import HostKubelet
from kubefort_coordinator.core.api.overview import Overviews
from kubefort_coordinator.core.checks import host_health
from kubefort_coordinator.core.engine import planner, queue
from kubefort_coordinator.core.phases import cordon
from kubefort_coordinator.features.apply.planner import PLANNER
from kubefort_coordinator.features.backups.phases import CopySnapshots
from kubefort_coordinator.features.backups.records import SNAPSHOT_TABLE
from kubefort_coordinator.features.nodes import left_cordoned
from kubefort_coordinator.features.restore import prepare
from msgspec.structs import replace

from tests.explore.bundles import bundle
from tests.support.coordinator.running import Running
from tests.support.coordinator.upgrade import ENTRIES, NEW, OLD, cluster, options, pod, upgrade, with_both_bundles

SMALL = (ENTRIES[0], *ENTRIES[3:])
LATER = "v1.36.3"
BLOCKED = DrainSettings(timeout_s=0.0)


@pytest.fixture
async def running(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[Running]:
    monkeypatch.setattr(queue, "RECONNECT_S", 0.0)
    async with with_both_bundles(tmp_path, monkeypatch) as served:
        yield served


def found(running: Running, later_s: float = 0.0) -> dict[str, Finding]:
    overview = Overviews(running.world.coordinator, running.world.server.runner).overview()
    overview = replace(overview, time=overview.time + later_s)
    return {each.reason: each for each in (*operations.problems(overview), *operations.unfinished(overview))}


def commands(problem: Finding) -> list[str]:
    return [" ".join(each.arguments[1:]) for each in problem.fixes if each.kind == "run"]


def closed_window() -> GateSettings:
    window = "-".join(time.strftime("%H:%M", time.localtime(time.time() + hours * 3600)) for hours in (2, 6))
    return GateSettings(0.0, windows=(window,))


async def waits_in(running: Running, id: str, name: str) -> None:
    runner = running.world.server.runner
    await running.world.until(lambda: any(p.name == name and p.waiting_for for p in runner.state(id).phases))


def open_window(running: Running) -> None:
    running.world.coordinator.clock = lambda: time.time() + 4 * 3600
    running.world.coordinator.changed.notify()


async def test_a_paused_host_does_not_stop_snapshots(running: Running, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(host_health, "PAUSED_GRACE_S", -1.0)
    await cluster(running, ENTRIES[:3])
    coordinator, wanted = running.world.coordinator, SnapshotArguments(scheduled=True)
    running.world.host_named("cp-2").reports = False
    coordinator.publisher.update_host("cp-2", paused_until=time.time() + 36 * 3600)
    assert (await running.end((await running.start("etcd-snapshot", wanted)).id)).status == "succeeded"

    async def fail(*_: object) -> None:
        raise Refused("no")

    monkeypatch.setattr(CopySnapshots, "run", fail)
    for _ in range(2):  # a failure after the save does not keep the next request from saving
        await running.end((await running.start("etcd-snapshot", wanted)).id)
    assert len(SNAPSHOT_TABLE.all(coordinator.records)) == 3


async def test_a_worker_that_died_after_its_switch_is_drained_by_the_next_upgrade(running: Running) -> None:
    await cluster(running, SMALL)
    world, api = running.world, running.fakes.kubernetes
    worker, coordinator = world.host_named("w-1"), world.coordinator

    def freeze(spec: NodeSpec, status: NodeStatus) -> NodeStatus:
        switched = spec.upgrade is not None and spec.upgrade.step == "node"
        return replace(status, observed_generation=spec.generation - 1) if switched else status

    usual, worker.fault = worker.fault, freeze
    id = (await running.start("upgrade", options(()))).id
    await world.until(lambda: coordinator.records.require_host("w-1").attempt is not None)
    await worker.stop()
    assert commands(found(running, 600)["OperationWaiting"]) == [f"operation abort {id}"]
    world.server.runner.abort(id)
    assert cordon.orphaned(coordinator) == []  # its kubelet restarts when it returns
    (left,) = await left_cordoned.problems(coordinator, ["w-1", "w-2"])
    assert (left.hosts, left.fixes[0].kind, commands(left)) == (("w-1",), "power-on", [])
    assert commands(found(running)["UpgradeUnfinished"]) == [f"upgrade apply {NEW}", "upgrade rollback"]

    assert (await upgrade(running, options((), skipped=("w-1",)))).status == "succeeded"
    assert commands(found(running)["UpgradeUnfinished"]) == [f"upgrade apply {NEW}"]
    worker.fault = usual
    worker.start()
    await world.delivered()
    coordinator.bundles.add(bundle(world.directory / LATER, LATER))
    api.pods.append(pod("db", "w-1"))
    api.budgets["db"] = "no"
    state = await upgrade(running, options((), version=LATER, drain=BLOCKED))
    assert (state.status, worker.specs[-1].running.cluster.kubernetes_version) == ("paused", NEW)


async def test_a_rollback_leaves_alone_a_worker_that_is_further_behind(running: Running) -> None:
    await cluster(running, SMALL)
    world, api = running.world, running.fakes.kubernetes
    assert (await upgrade(running, options((), skipped=("w-2",)))).status == "succeeded"
    world.coordinator.bundles.add(bundle(world.directory / LATER, LATER))
    api.pods.append(pod("db", "w-1"))
    api.budgets["db"] = "no"
    assert (await upgrade(running, options((), version=LATER, drain=BLOCKED))).status == "paused"
    api.pods.clear()
    assert (await upgrade(running, options((), rollback=True))).status == "succeeded"
    assert {spec.running.cluster.kubernetes_version for spec in world.host_named("w-2").specs} == {OLD}


async def test_an_upgrade_that_waits_for_its_window_lets_repairs_go_first(running: Running) -> None:
    await cluster(running)
    world, runner = running.world, running.world.server.runner
    id = (await running.start("upgrade", options((), gate=closed_window()))).id
    await waits_in(running, id, "gate")
    assert (found(running, 86400), world.coordinator.hosts.are_busy()) == ({}, False)
    rebuild = (await running.start("rebuild-etcd", RebuildEtcdArguments("cp-3", force=True))).id
    assert (await running.end(rebuild)).status == "succeeded"
    await waits_in(running, id, "gate")
    await world.host_named("w-1").stop()
    replaced = await running.start("reset", ResetArguments("w-1", successor="w-3"))
    assert (await running.end(replaced.id)).status == "succeeded"
    assert (await running.end((await running.join("w-3", "worker"))[1])).status == "succeeded"
    await waits_in(running, id, "gate")
    open_window(running)
    assert ((await running.end(id)).error, found(running)) == ("", {})
    drained = [each.host for each in runner.state(id).phases if each.name == "upgrade-nodes"]
    assert sorted(drained) == ["cp-1", "cp-2", "cp-3", "w-2", "w-3"]


@pytest.mark.parametrize(
    ("kind", "arguments", "changed"),
    [
        ("restart", RestartArguments("kubelet", hosts=("w-1", "w-2"), groups=(("w-1",),)), {"w-2"}),
        ("restart", RestartArguments("kubelet", hosts=("w-1",)), set()),
        ("renew", RenewArguments(hosts=("cp-3",)), set()),
        ("configure", ConfigureArguments(kubelets={"w-1": HostKubelet({"maxPods": 50})}), set()),
    ],
)
async def test_a_rollout_skips_a_host_that_is_removed_while_it_waits(
    running: Running, kind: str, arguments: RolloutOptions, changed: set[str]
) -> None:
    entries, removed = (ENTRIES[:3], "cp-3") if kind == "renew" else (SMALL, "w-1")
    await cluster(running, entries)
    id = (await running.start(kind, replace(arguments, gate=closed_window()))).id
    await waits_in(running, id, "gate")
    assert (
        await running.end((await running.start("reset", ResetArguments(removed, force=True, drain=DrainSettings()))).id)
    ).error == ""
    open_window(running)
    state = await running.end(id)
    assert (state.status, state.error) == ("succeeded", "")
    assert {
        each.host for each in state.phases if each.name in ("restart", "renew-certificates", "reconfigure")
    } == changed


async def test_fencing_can_be_changed_while_an_apply_waits(running: Running) -> None:
    await cluster(running, SMALL[:2])
    coordinator, runner = running.world.coordinator, running.world.server.runner

    def apply(**settings: object) -> list[str]:
        components = {"kube-scheduler": {"extraArgs": {"v": "4"}}}
        file = {"apiVersion": "kubefort.dev/v1", "kind": "Cluster", "components": components, **settings}
        arguments = ApplyArguments("cluster.yaml", json.dumps(file).encode(), gate=closed_window())
        return [each.id for each in planner.start(PLANNER, arguments, runner, coordinator).operations]

    (id,) = apply()
    await waits_in(running, id, "gate")
    for enabled in (True, False):
        (change,) = apply(fencing={"enabled": enabled})
        await running.end(change)
        assert coordinator.records.require_cluster().cluster.fencing.enabled == enabled
    open_window(running)
    assert (await running.end(id)).status == "succeeded"


async def test_a_pause_is_reported_and_a_resume_checks_again(running: Running) -> None:
    await cluster(running, SMALL)
    coordinator, runner = running.world.coordinator, running.world.server.runner
    id = (await running.start("restart", RestartArguments("kubelet", gate=closed_window()))).id
    await waits_in(running, id, "gate")
    runner.pause(id)
    await running.end(id)
    assert commands(found(running)["OperationPaused"]) == [f"operation resume {id}", f"operation abort {id}"]
    coordinator.publisher.update_host("w-2", paused_until=time.time() + 3600)
    with pytest.raises(Refused):
        runner.resume(id)
    assert runner.state(id).status == "paused"


async def test_a_removal_is_not_resumed_after_its_host_has_returned(running: Running) -> None:
    await cluster(running, SMALL)
    world, runner = running.world, running.world.server.runner
    await world.host_named("w-1").stop()
    id = runner.begin("reset", ResetArguments("w-1", force=True, drain=DrainSettings())).id
    runner.pause(id)
    fixes = found(running)["OperationPaused"].fixes
    assert [(each.arguments[2], each.destructive) for each in fixes] == [("abort", False), ("resume", True)]
    world.host_named("w-1").start()
    await world.until(lambda: bool(world.coordinator.sessions.session("w-1").connections))
    assert commands(found(running)["OperationPaused"]) == [f"operation abort {id}"]
    with pytest.raises(Refused):
        runner.resume(id)


async def test_the_stored_state_names_the_hosts_to_keep_off(running: Running) -> None:
    await cluster(running, ENTRIES[:3])
    coordinator = running.world.coordinator
    assert prepare.describe(coordinator).replica.keep_off == ()
    coordinator.publisher.update_host("cp-2", power=PowerRecord(before_restore=True))
    coordinator.publisher.update_host("cp-3", key_hashes=())
    assert prepare.describe(coordinator).replica.keep_off == ("cp-2", "cp-3")
