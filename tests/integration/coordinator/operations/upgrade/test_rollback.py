"""An upgrade goes back, or leaves a host behind for now."""

from __future__ import annotations

import grpc.aio
import pytest
from kubefort.errors import Refused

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


async def test_the_cluster_goes_back_the_way_it_came(running: Running) -> None:
    await cluster(running)
    assert (await upgrade(running, options())).status == "succeeded"
    running.fakes.kubernetes.pods.append(pod("web", "w-1"))
    state = await upgrade(running, options(version=OLD, rollback=True))
    assert (state.status, state.error, state.title) == ("succeeded", "", f"Return to {OLD}")
    back = [f"{OLD} node", f"{OLD} artifacts"]
    for name in PLANES:
        assert steps_since(running, name, NEW) == [NEW, *back, OLD]
    assert steps_since(running, "w-1", NEW) == [NEW, f"{OLD} node", f"{OLD} artifacts", OLD]
    turns = [phase.host for phase in state.phases if phase.name == "roll-back-nodes"]
    assert turns == ["w-2", "w-1", "cp-3", "cp-2", "cp-1"]
    coordinator = running.world.coordinator
    assert coordinator.records.require_cluster().cluster.kubernetes_version == OLD
    assert "evict web" in running.fakes.kubernetes.log
    with pytest.raises(grpc.aio.AioRpcError, match=f"the cluster has {OLD} already"):
        await running.start("upgrade", options(version=OLD, rollback=True, max_unavailable="2"))
    assert (await upgrade(running, options())).status == "succeeded"


async def test_an_upgrade_that_stopped_goes_back_from_where_it_is(running: Running) -> None:
    await cluster(running, ENTRIES[:4])
    kubernetes, runner = running.fakes.kubernetes, running.world.server.runner
    kubernetes.pods.append(pod("web", "cp-2"))
    kubernetes.budgets["web"] = "no"
    id = (await running.start("upgrade", options(ALL_HOSTS[:4]))).id
    await running.world.until(lambda: any("default/web" in phase.waiting_for for phase in runner.state(id).phases))
    back = options(ALL_HOSTS[:4], version=OLD, rollback=True)
    with pytest.raises(grpc.aio.AioRpcError, match="is running"):
        await running.start("upgrade", back)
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


async def test_a_worker_that_does_not_answer_can_be_left_out_and_follows_later(running: Running) -> None:
    await cluster(running)
    away = running.world.host_named("w-1")
    await away.stop()
    wanted = options(skipped=("w-1",))
    said = " ".join((await running.start("upgrade", wanted, dry_run=True)).warnings)
    assert f"w-1 stays at {OLD}; `kfctl upgrade apply {NEW}` takes it along" in said
    assert "w-1 does not answer" in " ".join((await running.start("upgrade", options(), dry_run=True)).warnings)
    assert (await upgrade(running, wanted)).status == "succeeded"
    assert running.world.coordinator.publisher.spec("w-1").cluster.kubernetes_version == OLD
    assert running.world.coordinator.publisher.spec("w-2").cluster.kubernetes_version == NEW
    away.start()
    assert (await upgrade(running, options())).status == "succeeded"
    assert steps(running, "w-1") == [OLD, f"{OLD} artifacts", f"{OLD} node", NEW]
    with pytest.raises(grpc.aio.AioRpcError, match=f"has {NEW} already"):
        await running.start("upgrade", options(max_unavailable="2"))
