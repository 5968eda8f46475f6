"""How many pods an owner wants."""

import pytest
from kubefort.model.document import Object
from kubefort_coordinator.lifecycle.workloads.owners import PodOwner, wanted_pods


@pytest.mark.parametrize(
    ("job", "expected"),
    [
        ({"spec": {"parallelism": 3, "completions": 10}}, 3),
        ({"spec": {"parallelism": 3, "completions": 10}, "status": {"succeeded": 9}}, 1),
        ({"spec": {"parallelism": 3}}, 3),
        ({"spec": {"parallelism": 3}, "status": {"succeeded": 1}}, 0),
        ({"spec": {"suspend": True}}, 0),
        ({"spec": {}, "status": {"conditions": [{"type": "Failed", "status": "True"}]}}, 0),
    ],
)
def test_a_job_wants_pods_until_it_has_finished(job: Object, expected: int) -> None:
    assert wanted_pods(PodOwner("shop", "batch/v1", "Job", "import"), job) == expected
