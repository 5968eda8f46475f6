"""The drain timeout."""

import pytest
from kubefort.errors import KubefortError
from kubefort.model.operations.operation import DrainSettings
from kubefort_coordinator.lifecycle.rollout import cordon
from kubefort_coordinator.lifecycle.rollout.drain import vacate
from kubefort_coordinator.lifecycle.rollout.evict import RETRY_S, Eviction

from tests.explore import rest
from tests.explore.objects import pod
from tests.explore.rollouts import (
    protect_pod,
)

BLOCKED = "pod default/web to be evicted (The disruption budget web needs 1 healthy pods)"
UNSCHEDULABLE = {
    "phase": "Pending",
    "conditions": [{"type": "PodScheduled", "reason": "Unschedulable", "message": "0/4 nodes"}],
}


@pytest.fixture
def cluster(cluster):
    """Return a cluster in which a budget protects the pod web on w1, and cordons last without an operation."""
    cluster.simulation.controllers = ()
    cluster.crash_coordinator()
    cluster.wait(5)
    protect_pod(cluster, "web", "w1")
    # As the last ready pod of its owner, web would not even be asked to leave.
    cluster.api.pin("pods", cluster.api.get("pods", "web", "default"), {"status": {"conditions": []}})
    return cluster


def add_twin(cluster, name="twin", node="", status=UNSCHEDULABLE, owner="ReplicaSet"):
    """Add a pod with the owner of web. By default, no node accepts it."""
    twin = rest.merged(pod("web", node, owner), {"metadata": {"name": name, "labels": {"app": name}}, "status": status})
    cluster.api.add(twin, pinned=True)


def evict_pods(cluster, settings):
    """Make the next attempt to drain w1."""
    cluster.wait(RETRY_S)
    return cluster.do(Eviction(cluster.coordinator, "w1", settings).step())


def test_drain_timeout_uses_monotonic_time(cluster):
    cluster.do(cordon.hold(cluster.coordinator, "w1"))
    settings = DrainSettings(600.0, "delete")
    for offset in (0, 3600, -3600):
        cluster.coordinator.clock = lambda offset=offset: cluster.now + offset
        assert evict_pods(cluster, settings) == BLOCKED
    cluster.wait(601)
    with pytest.raises(KubefortError, match="timed out after 600 s"):
        evict_pods(cluster, DrainSettings(600.0))
    evict_pods(cluster, settings)
    assert "DELETE pods/web" not in map(str, cluster.writes), "a resumed drain gets the full timeout again"
    cluster.wait(601)
    evict_pods(cluster, settings)
    assert str(cluster.writes[-1]) == "DELETE pods/web"


def drain_for_a_minute(cluster, settings):
    for _ in range(12):
        cluster.wait(5)
        if not (wait := cluster.do(vacate(cluster.coordinator, "w1", settings))):
            break
    return wait


def test_drain_does_not_wait_for_a_node_that_does_not_exist(cluster):
    add_twin(cluster)
    with pytest.raises(KubefortError, match=r"default/twin.*0/4 nodes.*default/web"):
        drain_for_a_minute(cluster, DrainSettings(600.0))
    assert cluster.api.get("pods", "web", "default")


@pytest.mark.parametrize(
    "settings", [DrainSettings(600.0, "delete"), DrainSettings(600.0, "ignore"), DrainSettings(900.0)]
)
def test_the_scheduler_neither_overrides_a_budget_nor_shortens_a_raised_timeout(cluster, settings):
    add_twin(cluster)
    assert drain_for_a_minute(cluster, settings) == BLOCKED


@pytest.mark.parametrize(("ready", "phase"), [("False", "Running"), ("True", "Running"), ("False", "Failed")])
def test_drain_waits_for_a_replacement_that_is_starting(cluster, ready, phase):
    add_twin(cluster)
    add_twin(cluster, "replacement", "w2", {"phase": phase, "conditions": [{"type": "Ready", "status": ready}]})
    if (ready, phase) == ("False", "Running"):
        assert drain_for_a_minute(cluster, DrainSettings(600.0)) == BLOCKED
    else:
        with pytest.raises(KubefortError, match="no node accepts"):
            drain_for_a_minute(cluster, DrainSettings(600.0))


@pytest.mark.parametrize("hope", ["another drain ends", "preemption", "the pod is unrelated"])
def test_drain_waits_while_a_node_may_turn_up(cluster, hope):
    if hope == "another drain ends":
        add_twin(cluster)
        cluster.do(cordon.hold(cluster.coordinator, "w2"))
    elif hope == "preemption":
        add_twin(cluster, status=UNSCHEDULABLE | {"nominatedNodeName": "w2"})
    else:
        add_twin(cluster, owner="Job")
    assert drain_for_a_minute(cluster, DrainSettings(600.0)) == BLOCKED


def test_drain_timeout_counts_from_the_last_pod_that_left(cluster):
    others = ("db", "cache", "queue")
    for name in others:
        protect_pod(cluster, name, "w1")
    cluster.do(cordon.hold(cluster.coordinator, "w1"))
    for name in others:
        assert evict_pods(cluster, DrainSettings(600.0))
        cluster.wait(400)
        cluster.api.remove("pods", name, "default")
    assert evict_pods(cluster, DrainSettings(600.0))
    cluster.wait(601)
    with pytest.raises(KubefortError, match="timed out after 600 s"):
        evict_pods(cluster, DrainSettings(600.0))
