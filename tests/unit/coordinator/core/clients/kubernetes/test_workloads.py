"""Test comparing workloads' ready pods with the baseline from before an upgrade."""

from __future__ import annotations

from typing import Any

import pytest
from kubefort_coordinator.core.clients.kubernetes.workloads import counts, missing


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
    ("now", "before", "waits"),
    [
        ({}, {}, ""),
        ({"a": (2, 3)}, {}, "the pods of a to be ready again (2 of 3 ready)"),
        ({"a": (2, 3)}, {"a": 2}, ""),
        ({"a": (0, 3)}, {"a": 1}, "the pods of a to be ready again (0 of 1 ready)"),
        ({"a": (1, 2)}, {"a": 5}, "the pods of a to be ready again (1 of 2 ready)"),
    ],
)
def test_only_previously_ready_pods_are_waited_for(
    now: dict[str, tuple[int, int]], before: dict[str, int], waits: str
) -> None:
    assert missing(now, before) == waits


@pytest.mark.parametrize(
    ("strategy", "new", "wanted"),
    [("RollingUpdate", 1, 5), ("RollingUpdate", 2, 4), ("RollingUpdate", 5, 5), ("OnDelete", 2, 5)],
)
def test_daemonset_may_lack_one_pod_during_a_working_rollout(strategy: str, new: int, wanted: int) -> None:
    status = {"desiredNumberScheduled": 5, "numberReady": 4, "updatedNumberScheduled": new}
    assert counts({"spec": {"updateStrategy": {"type": strategy}}, "status": status}) == (4, wanted)
