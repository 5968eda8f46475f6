"""What the plan predicts for a reboot of all nodes."""

from dataclasses import replace

import pytest
from kubefort.model.document import Object
from kubefort.model.operations.operation import DrainSettings, GateSettings
from kubefort_coordinator.lifecycle.rollout.rules import drain, forecast
from kubefort_coordinator.lifecycle.rollout.rules.forecast import InterchangeableHosts, PlannedDrains
from kubefort_coordinator.lifecycle.rollout.rules.view import OwnerState, PodView, View

from tests.support.coordinator.views import LATER, NOW, on_local_volumes, pods, view, workload

DEFAULT = DrainSettings()
PINNED: Object = {"nodeSelector": {"name": "a"}}
RETURNS: Object = {**PINNED, "tolerations": [{"operator": "Exists"}]}
DEGRADED = on_local_volumes(pods("db", "a")) + pods("db", "b", is_ready=False, spec={"nodeSelector": {"name": "b"}})


def predict(cluster: View, settings: DrainSettings = DEFAULT, *, size: int = 1) -> list[str]:
    plan = PlannedDrains(
        [InterchangeableHosts([node.name for node in cluster.nodes], size)], settings, GateSettings(), True
    )
    kinds = []
    for batch in forecast.predict(cluster, plan, NOW):
        kinds += ["degraded" if prediction.is_degraded else prediction.kind for prediction in batch]
    return kinds


@pytest.mark.parametrize(
    ("running", "budgets", "expected"),
    [
        (pods("db", "aa"), {}, []),
        (pods("db", "aab"), {"db": 1}, []),
        (pods("db", "a", spec=PINNED), {}, []),
        (pods("db", "a", spec=RETURNS), {}, []),
        (pods("db", "aa", spec=PINNED), {}, ["downtime"]),
        (pods("db", "aa", spec=RETURNS), {}, ["downtime"]),
        (pods("db", "aa", cpu="2") + pods("rest", "bc", cpu="3"), {}, ["downtime"]),
        (on_local_volumes(pods("db", "abc")), {"db": 1}, []),
        (on_local_volumes(pods("db", "aa")), {}, ["downtime"]),
        (on_local_volumes(pods("db", "aab")), {}, ["notice"]),
        (on_local_volumes(pods("db", "aab")), {"db": 1}, ["stop"]),
        (DEGRADED, {}, ["degraded"]),
        (pods("db", "aa", kind="Job", keeps_running=False, spec=PINNED), {}, []),
    ],
)
def test_predictions(running: list[PodView], budgets: dict[str, int], expected: list[str]) -> None:
    assert predict(view(running, nodes="abc", budgets=budgets)) == expected


def test_hosts_whose_pods_would_wait_for_each_other_are_planned_apart() -> None:
    assert predict(view(on_local_volumes(pods("db", "abc")), nodes="abc", budgets={"db": 1}), size=3) == []


@pytest.mark.parametrize(
    ("settings", "expected"),
    [
        (DrainSettings(on_timeout="delete"), ["downtime"]),
        (DrainSettings(on_timeout="ignore"), ["downtime"]),
        (DrainSettings(timeout_s=0.0), ["downtime"]),
        (DrainSettings(downtime=("StatefulSet shop/db",), answered=True), ["downtime"]),
        (DrainSettings(ignored_workloads=("shop/db",)), []),
    ],
)
def test_only_naming_a_workload_removes_it_from_the_question(settings: DrainSettings, expected: list[str]) -> None:
    assert predict(view(on_local_volumes(pods("db", "aa")), nodes="abc"), settings) == expected


def test_a_workload_whose_newest_pod_has_failed_will_stop_the_gate() -> None:
    assert predict(view(pods("web", "ab") + pods("web", "c", created=LATER, is_ready=False), nodes="abc"))[0] == "stop"


def test_a_pod_that_was_pending_for_long_gets_its_time_to_start() -> None:
    starting = pods("web", "c", created=LATER, is_ready=False, scheduled=NOW - 1)
    assert "stop" not in predict(view(pods("web", "ab") + starting, nodes="abc"))


def test_a_pod_that_no_node_would_accept_again_will_stop_the_gate() -> None:
    assert predict(view(pods("web", "a", spec={"nodeSelector": {"gone": "yes"}}), nodes="abc")) == ["stop"]


def test_a_flood_of_pods_that_return_to_their_node_does_not_keep_the_plan_busy() -> None:
    flood = pods("flood", "a" * (drain.MAX_LISTED + 1), is_ready=False)
    cluster = replace(view([], nodes="a"), pods=flood, owners={workload("flood"): OwnerState(len(flood), node="a")})
    assert predict(cluster) == []


@pytest.mark.parametrize(("is_rollback", "expected"), [(False, ["downtime"]), (True, [])])
def test_only_a_rollback_expects_an_unready_pod_to_recover_elsewhere(is_rollback: bool, expected: list[str]) -> None:
    ready, crashing = pods("web", "aa")
    cluster = view([ready, replace(crashing, is_ready=False)], nodes="ab")
    plan = PlannedDrains([InterchangeableHosts(["a"])], DEFAULT, GateSettings(), is_rollback=is_rollback)
    (predictions,) = forecast.predict(cluster, plan, NOW)
    assert [prediction.kind for prediction in predictions] == expected
