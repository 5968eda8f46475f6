"""The drain timeout."""

from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import pytest
from kubefort.errors import KubefortError
from kubefort.model.operations.operation import DrainSettings
from kubefort_coordinator.core.phases import cordon
from kubefort_coordinator.core.phases.drain import vacate
from kubefort_coordinator.core.phases.evict import RETRY_S, Eviction

from tests.support.coordinator.fakes import FakeKubernetes
from tests.support.coordinator.simulated_hosts import Fleet

WEB: dict[str, Any] = {
    "metadata": {"name": "web", "namespace": "shop", "ownerReferences": [{"kind": "ReplicaSet", "controller": True}]},
    "spec": {"nodeName": "w1"},
}


async def evict_pods(fleet: Fleet, settings: DrainSettings) -> str | None:
    """Make the next attempt to drain w1."""
    fleet.passed += RETRY_S
    return await Eviction(fleet.coordinator, "w1", settings).step()


async def test_drain_timeout_uses_monotonic_time(tmp_path: Path) -> None:
    fleet, kubernetes = Fleet(tmp_path), FakeKubernetes()
    coordinator: Any = fleet.coordinator
    coordinator.kubernetes = kubernetes.of
    kubernetes.coordinators.append(coordinator)
    kubernetes.pods.append(WEB)
    kubernetes.budgets["web"] = "no"
    await cordon.hold(coordinator, "w1")
    settings = DrainSettings(600.0, "delete")
    for change in (0, 3600, -7200):
        fleet.now += change
        assert await evict_pods(fleet, settings) == "pod shop/web to be evicted (no)"
    fleet.passed += 601
    with pytest.raises(KubefortError, match="timed out after 600 s"):
        await evict_pods(fleet, DrainSettings(600.0))
    await evict_pods(fleet, settings)
    assert "delete web" not in kubernetes.log, "a resumed drain gets the full timeout again"
    fleet.passed += 601
    await evict_pods(fleet, settings)
    assert kubernetes.log[-1] == "delete web"
    await fleet.close()


@pytest.fixture
async def blocked(tmp_path: Path) -> AsyncIterator[tuple[Fleet, FakeKubernetes]]:
    """Provide a cluster in which a budget protects the pod on w1, and no node accepts the pod's twin."""
    fleet, kubernetes = Fleet(tmp_path), FakeKubernetes()
    coordinator: Any = fleet.coordinator
    coordinator.kubernetes = kubernetes.of
    kubernetes.coordinators.append(coordinator)
    status = {"conditions": [{"type": "PodScheduled", "reason": "Unschedulable", "message": "0/4 nodes"}]}
    twin = {"metadata": {**WEB["metadata"], "name": "twin"}, "spec": {"nodeName": ""}, "status": status}
    kubernetes.pods += [WEB, twin]
    kubernetes.budgets["web"] = "no"
    yield fleet, kubernetes
    await fleet.close()


async def drain_for_a_minute(fleet: Fleet, settings: DrainSettings) -> str | None:
    for _ in range(12):
        fleet.passed += 5
        if not (wait := await vacate(fleet.coordinator, "w1", settings)):
            break
    return wait


async def test_drain_does_not_wait_for_a_node_that_does_not_exist(blocked: tuple[Fleet, FakeKubernetes]) -> None:
    fleet, kubernetes = blocked
    with pytest.raises(KubefortError, match=r"shop/twin.*0/4 nodes.*shop/web"):
        await drain_for_a_minute(fleet, DrainSettings(600.0))
    assert WEB in kubernetes.pods


@pytest.mark.parametrize(
    "settings", [DrainSettings(600.0, "delete"), DrainSettings(600.0, "ignore"), DrainSettings(900.0)]
)
async def test_the_scheduler_neither_overrides_a_budget_nor_shortens_a_raised_timeout(
    blocked: tuple[Fleet, FakeKubernetes], settings: DrainSettings
) -> None:
    assert await drain_for_a_minute(blocked[0], settings) == "pod shop/web to be evicted (no)"


@pytest.mark.parametrize(("ready", "phase"), [("False", "Running"), ("True", "Running"), ("False", "Failed")])
async def test_drain_waits_for_a_replacement_that_is_starting(
    blocked: tuple[Fleet, FakeKubernetes], ready: str, phase: str
) -> None:
    fleet, kubernetes = blocked
    status = {"phase": phase, "conditions": [{"type": "Ready", "status": ready}]}
    metadata = {**WEB["metadata"], "name": "replacement"}
    kubernetes.pods.append({"metadata": metadata, "spec": {"nodeName": "cp2"}, "status": status})
    if (ready, phase) == ("False", "Running"):
        assert await drain_for_a_minute(fleet, DrainSettings(600.0)) == "pod shop/web to be evicted (no)"
    else:
        with pytest.raises(KubefortError, match="no node accepts"):
            await drain_for_a_minute(fleet, DrainSettings(600.0))


@pytest.mark.parametrize("hope", ["another drain ends", "preemption", "the pod is unrelated"])
async def test_drain_waits_while_a_node_may_turn_up(blocked: tuple[Fleet, FakeKubernetes], hope: str) -> None:
    fleet, kubernetes = blocked
    if hope == "another drain ends":
        await cordon.hold(fleet.coordinator, "cp2")
    elif hope == "preemption":
        kubernetes.pods[1]["status"]["nominatedNodeName"] = "cp2"
    else:
        kubernetes.pods[1]["metadata"]["ownerReferences"] = [{"kind": "Job", "controller": True}]
    assert await drain_for_a_minute(fleet, DrainSettings(600.0)) == "pod shop/web to be evicted (no)"


async def test_drain_timeout_counts_from_the_last_pod_that_left(blocked: tuple[Fleet, FakeKubernetes]) -> None:
    fleet, kubernetes = blocked
    kubernetes.pods[:] = [{**WEB, "metadata": {**WEB["metadata"], "name": f"web-{index}"}} for index in range(4)]
    kubernetes.budgets.update({f"web-{index}": "no" for index in range(4)})
    await cordon.hold(fleet.coordinator, "w1")
    for _ in range(3):
        assert await evict_pods(fleet, DrainSettings(600.0))
        fleet.passed += 400
        kubernetes.pods.pop()
    assert await evict_pods(fleet, DrainSettings(600.0))
    fleet.passed += 601
    with pytest.raises(KubefortError, match="timed out after 600 s"):
        await evict_pods(fleet, DrainSettings(600.0))
