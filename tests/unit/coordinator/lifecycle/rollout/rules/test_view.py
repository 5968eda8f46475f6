"""What the rules learn from the API's objects."""

import pytest
from kubefort.model.document import Object
from kubefort_coordinator.lifecycle.rollout.rules.view import parse_budget, parse_owner, parse_pod

from tests.support.coordinator.views import workload

UPDATING: Object = {
    "spec": {"replicas": 3, "updateStrategy": {"type": "RollingUpdate"}},
    "status": {"currentRevision": "old", "updateRevision": "new", "updatedReplicas": 1},
}


@pytest.mark.parametrize(("reason", "seconds"), [("Error", 20.0), ("Unknown", None)])
def test_a_container_that_a_boot_has_ended_has_no_last_run(reason: str, seconds: float | None) -> None:
    ended = {"reason": reason, "startedAt": "2026-01-01T00:00:00Z", "finishedAt": "2026-01-01T00:00:20Z"}
    status = {"containerStatuses": [{"restartCount": 1, "lastState": {"terminated": ended}}]}
    pod = parse_pod({"metadata": {"name": "web", "namespace": "shop"}, "spec": {}, "status": status})
    assert (pod.restarts, pod.last_run.seconds if pod.last_run else None) == (1, seconds)


@pytest.mark.parametrize("header", [{"apiVersion": "apps/v1"}, {}], ids=["read by name", "listed"])
def test_the_rolling_update_of_a_stateful_set(header: Object) -> None:
    assert parse_owner(workload("db"), UPDATING | header).updated == 1


@pytest.mark.parametrize("controller", [{}, {"spec": []}, {"spec": {"replicas": "2"}, "status": 1}])
def test_an_owner_of_another_kind_can_have_any_content(controller: Object) -> None:
    state = parse_owner(workload("odd", "ControllerRevision"), {"apiVersion": "apps/v1", **controller})
    assert (state.wanted, state.replicas) == (None, None)


@pytest.mark.parametrize(
    ("status", "spare"),
    [({}, 0), ({"disruptionsAllowed": 2, "currentHealthy": 3, "desiredHealthy": 1}, 2), ({"desiredHealthy": 2}, -2)],
)
def test_the_pods_that_a_budget_can_spare(status: Object, spare: int) -> None:
    budget = parse_budget({"metadata": {"name": "db", "namespace": "shop"}, "spec": {"selector": {}}, "status": status})
    assert budget is not None
    assert budget.spare == spare
