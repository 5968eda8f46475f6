"""What the plan and the closing list say about pods that cannot simply go to any node."""

from dataclasses import replace

import pytest
from kubefort.model.document import Object
from kubefort.model.operations.operation import DrainSettings, GateSettings
from kubefort_coordinator.lifecycle.rollout.rules import forecast, health
from kubefort_coordinator.lifecycle.rollout.rules.view import View, parse_owner

from tests.support.coordinator.views import NOW, on_local_volumes, pods, view, workload


def predictions_for_reboot(cluster: View, host: str) -> list[forecast.Prediction]:
    plan = forecast.PlannedDrains(
        [forecast.InterchangeableHosts([host])], DrainSettings(), GateSettings(), ends_pods=True
    )
    return [prediction for batch in forecast.predict(cluster, plan, NOW) for prediction in batch]


@pytest.mark.parametrize("is_movable_first", [True, False])
def test_a_pod_that_cannot_move_may_use_up_a_shared_budget(is_movable_first: bool) -> None:
    labels = {"app": "shop"}
    running = pods("cart", "ab", labels=labels) + on_local_volumes(pods("db", "ab", labels=labels))
    if not is_movable_first:
        running.reverse()
    (stop,) = predictions_for_reboot(view(running, budgets={"shop": 1}), "a")
    assert stop.kind == "stop"
    assert "may stop" in stop.message
    assert "if a pod of StatefulSet shop/db is evicted first" in stop.message


@pytest.mark.parametrize("host", "aft")
def test_pods_that_tolerate_the_cordon_return_to_their_node_in_a_large_cluster_too(host: str) -> None:
    running = pods("mesh", host * 2, spec={"tolerations": [{"operator": "Exists"}]})
    predictions = predictions_for_reboot(view(running, nodes="abcdefghijklmnopqrst"), host)
    assert [prediction.kind for prediction in predictions] == ["downtime"]


@pytest.mark.parametrize(("name", "priority", "stops"), [("late", 0, True), ("late", -10, False), ("big", 0, False)])
def test_a_pending_pod_may_take_the_capacity_of_an_evicted_one(name: str, priority: int, stops: bool) -> None:
    pending = pods(name, "-", cpu="3", unschedulable="Insufficient cpu", priority=priority)
    predictions = predictions_for_reboot(view(pods("big", "ab", cpu="3") + pending, nodes="ab"), "a")
    assert bool(predictions) == stops
    assert all("the pending pod shop/late-0" in prediction.message for prediction in predictions)


@pytest.mark.parametrize("is_degraded_first", [True, False])
def test_a_degraded_workload_may_take_the_capacity_of_its_neighbor(is_degraded_first: bool) -> None:
    degraded = pods("big", "abb", cpu="2") + pods("big", "-", cpu="2", unschedulable="Insufficient cpu")
    neighbor = pods("late", "a", cpu="2")
    running = degraded + neighbor if is_degraded_first else neighbor + degraded
    (stop,) = predictions_for_reboot(view(running, nodes="ab"), "a")
    assert (stop.kind, stop.workload) == ("stop", workload("late"))
    assert "may stop" in stop.message


def test_the_plan_names_the_cordon_that_keeps_a_pod_from_returning() -> None:
    cluster = view(on_local_volumes(pods("db", "ab")))
    cluster = replace(cluster, nodes=[node._replace(is_cordoned=node.name == "a") for node in cluster.nodes])
    (stop,) = predictions_for_reboot(cluster, "a")
    assert stop.message.endswith("the rollout leaves a cordoned, as before")


@pytest.mark.parametrize(
    ("kind", "spec", "command"),
    [
        ("Deployment", {"strategy": {"type": "RollingUpdate"}}, "rollout restart deployment/web"),
        ("Deployment", {"strategy": {"type": "Recreate"}}, "delete pod web-1"),
        ("Deployment", {"paused": True}, "delete pod web-1"),
        ("StatefulSet", {"updateStrategy": {"rollingUpdate": {"partition": 0}}}, "rollout restart statefulset/web"),
        ("StatefulSet", {"updateStrategy": {"rollingUpdate": {"partition": 2}}}, "delete pod web-1"),
        ("StatefulSet", {"updateStrategy": {"type": "OnDelete"}}, "delete pod web-1"),
    ],
)
def test_the_command_that_spreads_a_workload_works_and_leaves_it_a_pod(kind: str, spec: Object, command: str) -> None:
    baseline = health.take_baseline(view(pods("web", "ab", kind=kind)), "reboot", NOW)
    state = parse_owner(workload("web", kind), {"metadata": {}, "spec": {"replicas": 2, **spec}})
    (line,) = health.concentrated(view(pods("web", "aa", kind=kind), wanted={"web": state}), baseline)
    assert line.endswith(f"`kubectl -n shop {command}`")
