"""Rolling back an upgrade, and skipping unreachable workers."""

import grpc.aio
import pytest
from kubefort.errors import Refused
from kubefort.model.hosts.status import Check

from tests.support.coordinator.faults import crashing, runs
from tests.support.coordinator.running import Running
from tests.support.coordinator.upgrade import (
    ALL_HOSTS,
    ENTRIES,
    NEW,
    OLD,
    PLANES,
    cluster,
    options,
    pod,
    steps,
    steps_since,
    upgrade,
)


async def test_rollback_runs_in_reverse_order(running: Running) -> None:
    await cluster(running)
    assert (await upgrade(running, options())).status == "succeeded"
    planned = await running.start("upgrade", options(version=OLD, rollback=True), dry_run=True)
    assert "data" in [each.kind for each in planned.losses]
    running.fakes.kubernetes.pods.append(pod("web", "w-1"))
    state = await upgrade(running, options(version=OLD, rollback=True))
    assert (state.status, state.error, state.title) == ("succeeded", "", f"Roll back to {OLD}")
    back = [f"{OLD} node", f"{OLD} artifacts"]
    for name in PLANES:
        assert steps_since(running, name, NEW) == [NEW, *back, OLD]
    assert steps_since(running, "w-1", NEW) == [NEW, f"{OLD} node", f"{OLD} artifacts", OLD]
    order = [phase.host for phase in state.phases if phase.name == "roll-back-nodes"]
    assert order == ["w-2", "w-1", "cp-3", "cp-2", "cp-1"]
    coordinator = running.world.coordinator
    assert coordinator.records.require_cluster().cluster.kubernetes_version == OLD
    assert "evict web" in running.fakes.kubernetes.log
    with pytest.raises(grpc.aio.AioRpcError, match=f"already runs {OLD}"):
        await running.start("upgrade", options(version=OLD, rollback=True, max_unavailable="2"))
    assert (await upgrade(running, options())).status == "succeeded"


async def test_rollback_is_refused_if_the_old_bundle_cannot_run_later_settings(running: Running) -> None:
    await cluster(running, ENTRIES[:1])
    assert (await upgrade(running, options(ALL_HOSTS[:1]))).status == "succeeded"
    running.world.coordinator.publisher.update_host("cp-1", run_modes={"kube-controller-manager": "systemd"})
    with pytest.raises(grpc.aio.AioRpcError, match=f"{OLD}.*kube-controller-manager"):
        await running.start("upgrade", options(ALL_HOSTS[:1], version=OLD, rollback=True))


async def test_rollback_of_a_partial_upgrade_touches_only_upgraded_hosts(running: Running) -> None:
    await cluster(running, ENTRIES[:4])
    kubernetes, runner = running.fakes.kubernetes, running.world.server.runner
    kubernetes.pods.append(pod("web", "cp-2"))
    kubernetes.budgets["web"] = "no"
    id = (await running.start("upgrade", options(ALL_HOSTS[:4]))).id
    await running.world.until(lambda: any("default/web" in phase.waiting_for for phase in runner.state(id).phases))
    back = options(ALL_HOSTS[:4], version=OLD, rollback=True)
    runner.abort(id)
    await running.world.until(lambda: running.world.coordinator.records.require_host("cp-2").cordon is None)
    state = await upgrade(running, back)
    assert (state.status, state.error) == ("succeeded", "")
    assert [phase.host for phase in state.phases if phase.name == "roll-back-nodes"] == ["cp-1"], "cp-2 was not drained"
    assert "commit-version" not in [phase.name for phase in state.phases], "its objects had not changed yet"
    assert steps(running, "cp-3") == steps(running, "w-1") == [OLD, f"{OLD} artifacts"]
    assert not any(
        host.node_upgrade or host.version or host.cordon for host in running.world.coordinator.records.hosts()
    )
    with pytest.raises(Refused, match="superseded"):
        runner.resume(id)


async def test_unreachable_worker_can_be_skipped_and_upgraded_later(running: Running) -> None:
    await cluster(running)
    offline = running.world.host_named("w-1")
    await offline.stop()
    wanted = options(skipped=("w-1",))
    warnings = " ".join((await running.start("upgrade", wanted, dry_run=True)).warnings)
    assert all(fact in warnings for fact in (f"w-1 stays at {OLD}", f"`kfctl upgrade apply {NEW}`"))
    assert "w-1 is unreachable" in " ".join((await running.start("upgrade", options(), dry_run=True)).warnings)
    assert (await upgrade(running, wanted)).status == "succeeded"
    assert running.world.coordinator.publisher.spec("w-1").cluster.kubernetes_version == OLD
    assert running.world.coordinator.publisher.spec("w-2").cluster.kubernetes_version == NEW
    offline.start()
    assert (await upgrade(running, options())).status == "succeeded"
    assert steps(running, "w-1") == [OLD, f"{OLD} artifacts", f"{OLD} node", NEW]
    with pytest.raises(grpc.aio.AioRpcError, match=f"already runs {NEW}"):
        await running.start("upgrade", options(max_unavailable="2"))


async def test_skipped_worker_that_is_connected_cannot_fail_or_delay_the_upgrade(running: Running) -> None:
    await cluster(running, ENTRIES[:4])
    hostile = running.world.host_named("w-1")
    hostile.preflight, hostile.reports = (Check("Forged", "error", "no"),), False
    assert (await upgrade(running, options(ALL_HOSTS[:4], skipped=("w-1",)))).status == "succeeded"


@pytest.mark.parametrize("waits_for", ["drain", "health"])
async def test_rollback_interrupts_a_running_upgrade(running: Running, waits_for: str) -> None:
    await cluster(running, ENTRIES[:4])
    kubernetes, runner, world = running.fakes.kubernetes, running.world.server.runner, running.world
    if waits_for == "drain":
        kubernetes.pods.append(pod("web", "cp-2"))
        kubernetes.budgets["web"] = "no"
    else:
        world.host_named("cp-2").fault = crashing("kube-scheduler", runs(NEW))
    id = (await running.start("upgrade", options(ALL_HOSTS[:4]))).id
    await world.until(lambda: "cordon cp-2" in kubernetes.log)
    await world.until(lambda: waits_for == "drain" or runs(NEW)(world.host_named("cp-2").specs[-1]))
    back = options(ALL_HOSTS[:4], version=OLD, rollback=True)
    await running.start("upgrade", back, dry_run=True)
    assert runner.state(id).status == "running"
    with pytest.raises(grpc.aio.AioRpcError, match="is running"):
        await running.start("upgrade", options(ALL_HOSTS[:4], max_unavailable="2"))
    state = await upgrade(running, back)
    assert (state.status, state.error, runner.state(id).status) == ("succeeded", "", "aborted")
    assert [phase.host for phase in state.phases if phase.name == "roll-back-nodes"] == ["cp-2", "cp-1"]
    assert not any(runs(NEW)(world.coordinator.publisher.spec(name)) for name in ALL_HOSTS[:4])
    assert not any(node["spec"].get("unschedulable") for node in kubernetes.nodes.values())
