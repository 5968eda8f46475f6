"""Removing, replacing and labelling nodes: drains, quorum checks, and labels and taints that persist."""

import asyncio
from typing import Any

import grpc.aio
import pytest
from kubefort.model.operations.operation import DrainSettings, LabelArguments, NodeChange, ResetArguments
from kubefort.model.settings.cluster import HostEntry, Taint
from kubefort_coordinator.core.context import Coordinator
from kubefort_coordinator.core.state.records.documents import LabelsAndTaints

from tests.support.coordinator.running import ENTRIES, Running

REMOVE = DrainSettings()
WORKERS = (*ENTRIES, HostEntry("w-2", "worker"))


def pod(name: str, node: str) -> dict[str, Any]:
    owner = {"kind": "ReplicaSet", "name": "web", "controller": True}
    return {
        "metadata": {"name": name, "namespace": "default", "ownerReferences": [owner]},
        "spec": {"nodeName": node, "containers": []},
        "status": {"phase": "Running"},
    }


async def test_remove_drains_the_node_first(running: Running) -> None:
    await running.bootstrap(WORKERS)
    kubernetes = running.fakes.kubernetes
    kubernetes.pods[:] = [pod("web-1", "w-1"), pod("web-2", "w-2")]
    state = await running.start("reset", ResetArguments("w-1", drain=REMOVE))
    assert state.title == "Remove w-1"
    assert (await running.end(state.id)).status == "succeeded"
    assert kubernetes.log == ["cordon w-1", "evict web-1"]
    assert kubernetes.deleted == ["w-1"]
    assert running.world.hosts[3].specs[-1].stage == "absent"


async def test_removal_that_would_lose_quorum_is_refused_before_the_drain(running: Running) -> None:
    await running.bootstrap()
    running.fakes.etcd.sick.add("https://192.0.2.2:2379")
    ended = await running.end((await running.start("reset", ResetArguments("cp-3", drain=REMOVE))).id)
    assert (ended.status, running.fakes.kubernetes.log) == ("failed", [])


async def test_refused_removal_uncordons_the_node(running: Running, monkeypatch: pytest.MonkeyPatch) -> None:
    async def member_fails_during_the_drain(*_: object) -> str:
        running.fakes.etcd.sick.add("https://192.0.2.2:2379")
        return ""

    await running.bootstrap()
    monkeypatch.setattr("kubefort_coordinator.core.phases.evict.Eviction._remove_pods", member_fails_during_the_drain)
    ended = await running.end((await running.start("reset", ResetArguments("cp-3", True, REMOVE))).id)
    assert ended.status == "failed"
    assert "only 1 of 2 etcd members would be healthy" in ended.error
    await running.world.until(lambda: running.fakes.kubernetes.log == ["cordon cp-3", "uncordon cp-3"])
    assert running.fakes.kubernetes.deleted == []


async def test_removing_the_last_host_of_a_role_is_refused(running: Running) -> None:
    await running.bootstrap((ENTRIES[0], ENTRIES[3]))
    with pytest.raises(grpc.aio.AioRpcError, match=r"w-1.*last worker"):
        await running.start("reset", ResetArguments("w-1", drain=REMOVE))
    for force in (False, True):
        with pytest.raises(grpc.aio.AioRpcError, match=r"cp-1.*last control-plane"):
            await running.start("reset", ResetArguments("cp-1", force, REMOVE))
    ended = await running.end((await running.start("reset", ResetArguments("w-1", True, REMOVE))).id)
    assert ended.status == "succeeded"


async def test_labels_and_taints_survive_a_rejoin(running: Running) -> None:
    await running.bootstrap(WORKERS)
    gpu = Taint("gpu", "NoSchedule")
    change = LabelArguments("w-1", NodeChange({"disk": "ssd", "a": None}, (gpu,)))
    state = await running.end((await running.start("label", change)).id)
    assert (state.status, state.title.endswith("w-1: a- disk=ssd gpu:NoSchedule")) == ("succeeded", True)
    node = running.fakes.kubernetes.nodes["w-1"]
    assert node["metadata"]["labels"]["disk"] == "ssd"
    assert node["spec"]["taints"] == [{"key": "gpu", "effect": "NoSchedule"}]
    await running.end((await running.start("reset", ResetArguments("w-1", drain=REMOVE))).id)
    answer = await running.world.hosts[3].enrol(await running.world.token("worker"))
    assert (await running.end(answer.operation_id)).status == "succeeded"
    spec = running.world.coordinator.publisher.spec("w-1").node
    assert (spec.labels, spec.taints) == ({"disk": "ssd"}, (gpu,))  # without a=b from cluster.yaml


@pytest.mark.parametrize(
    ("change", "words"),
    [
        (LabelArguments("w-1", NodeChange()), "no label or taint"),
        (LabelArguments("w-1", NodeChange({"a b": "c"})), "not a valid label"),
        (
            LabelArguments("cp-1", NodeChange({"node-role.kubernetes.io/control-plane": None})),
            "node-role.kubernetes.io/control-plane",
        ),
        (LabelArguments("cp-9", NodeChange({"a": "b"})), "there is no host cp-9"),
    ],
)
async def test_invalid_label_changes_are_refused(running: Running, change: LabelArguments, words: str) -> None:
    await running.bootstrap((ENTRIES[0], ENTRIES[3]))
    with pytest.raises(grpc.aio.AioRpcError, match=words):
        await running.start("label", change)


async def test_a_dead_control_plane_is_replaced(running: Running, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("kubefort_coordinator.core.operations.reset.OFFLINE_AFTER_S", 0.0)
    await running.bootstrap()
    world, etcd = running.world, running.fakes.etcd
    change = NodeChange({"rack": "7"}, untaint=("node-role.kubernetes.io/control-plane",))
    await running.end((await running.start("label", LabelArguments("cp-3", change))).id)
    replace = ResetArguments("cp-3", successor="cp-4")
    with pytest.raises(grpc.aio.AioRpcError, match=r"cp-3.*still connected"):
        await running.start("reset", replace)
    task = world.hosts[2].task
    assert task is not None
    task.cancel()
    await asyncio.wait({task})
    await world.until(lambda: not world.coordinator.sessions.session("cp-3").connections)
    etcd.sick.add("https://192.0.2.3:2379")
    with pytest.raises(grpc.aio.AioRpcError, match=r"w-1.*joined"):
        await running.start("reset", ResetArguments("cp-3", successor="w-1"))
    etcd.log.clear()
    state = await running.end((await running.start("reset", replace)).id)
    assert (state.status, state.title) == ("succeeded", "Replace cp-3 with cp-4"), state.error
    assert etcd.log == ["remove https://192.0.2.3:2380"]
    _, id = await running.join("cp-4", "control-plane")
    assert (await running.end(id)).status == "succeeded"
    assert world.coordinator.publisher.spec("cp-4").node.labels == {"rack": "7"}
    assert not running.fakes.kubernetes.nodes["cp-4"]["spec"].get("taints")
    assert world.coordinator.records.require_cluster().node_metadata.keys() == {"cp-4"}


def places_that_name(host: str, coordinator: Coordinator) -> list[str]:
    """Return the attributes of the coordinator and of its components that have an entry for a host."""
    attributes = dict(vars(coordinator))
    components = {**vars(coordinator), **vars(coordinator.questions)}
    for component_name, component in components.items():
        for name, value in getattr(component, "__dict__", {}).items():
            attributes[f"{component_name}.{name}"] = value
    places = []
    for name, value in attributes.items():
        if not isinstance(value, dict | set):
            continue
        if any(key == host or (isinstance(key, tuple) and host in key) for key in value):
            places.append(name)
    return places


async def test_a_removed_host_leaves_nothing_in_memory(running: Running) -> None:
    await running.bootstrap(WORKERS)
    coordinator = running.world.coordinator
    coordinator.events.warn_rarely("w-1", "ClockSkew", "the clock is wrong")
    coordinator.timers.elapsed("snapshot-copy", "w-1")
    with pytest.raises(TimeoutError):
        await coordinator.questions.keys.ask("w-1", (), timeout=0.0, if_silent=0.0)

    removal = await running.start("reset", ResetArguments("w-1", drain=REMOVE))
    assert (await running.end(removal.id)).status == "succeeded"
    assert "budgets" in places_that_name("w-1", coordinator)

    def is_forgotten() -> bool:
        coordinator.forget_removed_hosts()
        return not places_that_name("w-1", coordinator)

    await running.world.until(is_forgotten)
    assert {"budgets", "sessions._sessions", "publisher._notifiers"} <= set(places_that_name("w-2", coordinator))


async def test_labels_are_kept_only_for_the_last_removed_hosts(
    running: Running, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("kubefort_coordinator.core.operations.reset.LABELS_KEPT", 2)
    await running.bootstrap(WORKERS)
    coordinator = running.world.coordinator
    coordinator.publisher.update_host("w-1", labels={"rack": "7"})
    removal_times = {"a-newer": 2.0, "b-older": 1.0, "w-2": 3.0}  # w-2 has rejoined
    coordinator.publisher.update_cluster(
        node_metadata={name: LabelsAndTaints({"rack": "1"}, removed=time) for name, time in removal_times.items()}
    )
    removal = await running.start("reset", ResetArguments("w-1", drain=REMOVE))
    assert (await running.end(removal.id)).status == "succeeded"
    assert coordinator.records.require_cluster().node_metadata.keys() == {"a-newer", "w-1"}


async def test_replace_keeps_a_healthy_member_whose_agent_is_down(running: Running) -> None:
    """Only the agent is down. Going from three members to two would leave etcd with no fault tolerance."""
    await running.bootstrap()
    world = running.world
    task = world.hosts[2].task
    assert task is not None
    task.cancel()
    await asyncio.wait({task})
    await world.until(lambda: not world.coordinator.sessions.session("cp-3").connections)
    ended = await running.end((await running.start("reset", ResetArguments("cp-3", successor="cp-4"))).id)
    assert ended.status == "failed"
    assert "no fault tolerance" in ended.error
