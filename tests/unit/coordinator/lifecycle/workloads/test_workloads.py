"""Count the ready and the expected pods of workloads."""

from typing import Any

import pytest
from kubefort_coordinator.lifecycle.workloads.controllers import counts


@pytest.mark.parametrize(
    ("workload", "expected"),
    [
        ({"spec": {"replicas": 3}, "status": {"readyReplicas": 2}}, (2, 3)),
        ({"spec": {"replicas": 0}, "status": {}}, (0, 0)),
        ({"spec": {}}, (0, 1)),
        ({"status": {"desiredNumberScheduled": 5, "numberReady": 4}}, (4, 5)),
    ],
)
def test_counts_returns_ready_and_expected_pods(workload: dict[str, Any], expected: tuple[int, int]) -> None:
    assert counts(workload) == expected


@pytest.mark.parametrize(
    ("strategy", "new", "wanted"),
    [("RollingUpdate", 1, 5), ("RollingUpdate", 2, 4), ("RollingUpdate", 5, 5), ("OnDelete", 2, 5)],
)
def test_daemonset_may_lack_one_pod_during_a_working_rollout(strategy: str, new: int, wanted: int) -> None:
    status = {"desiredNumberScheduled": 5, "numberReady": 4, "updatedNumberScheduled": new}
    assert counts({"spec": {"updateStrategy": {"type": strategy}}, "status": status}) == (4, wanted)
