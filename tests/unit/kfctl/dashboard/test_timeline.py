"""Where the time of an operation went."""

from kfctl.dashboard.timeline import summary, timeline
from kubefort.model.operations.operation import OperationState, PhaseState
from kubefort.model.operations.phases import summarized
from msgspec.structs import replace

from tests.support.kfctl.dashboard import NOW, upgrade


def test_a_batch_counts_once_for_its_step_and_in_full_for_each_host() -> None:
    phases = (
        PhaseState("check", "", "done", 100.0, 101.0),
        PhaseState("nodes", "", "done", 101.0, 111.0, host="cp1"),
        PhaseState("nodes", "", "running", 150.0, batch=("w1", "w2")),
        PhaseState("nodes", "", host="w3"),
    )
    found = timeline(OperationState("upgrade-1", "upgrade", "", "running", phases, 100.0), 170.0, {})
    assert [(each["name"], each["seconds"], each["runs"]) for each in found["steps"]] == [
        ("nodes", 30, 2),
        ("check", 1, 1),
    ]
    assert [(each["host"], each["seconds"]) for each in found["slowest"]] == [("w1", 20), ("w2", 20), ("cp1", 10)]
    assert [each["status"] for each in found["rows"]] == ["done", "done", "running", "running", "pending"]
    assert (found["idle"], found["start"], found["end"]) == (39, 100, 170)


def test_the_default_page_has_the_current_phase_and_the_axis_spans_only_that_page() -> None:
    done = upgrade([f"w{number}" for number in range(500)])
    phases = (*done.phases[:641], replace(done.phases[641], status="failed"), *done.phases[642:])
    operation = replace(done, phases=phases, status="failed")
    found = timeline(operation, NOW, {})
    assert (found["page"]["number"], found["rows"][1]["host"], len(found["rows"])) == (7, "w300", 51)
    assert round(found["end"] - found["start"]) == 50 * 7
    assert timeline(operation, NOW, {"page": "1"})["rows"][1]["host"] == "w0"


def test_a_summarized_operation_has_the_same_progress() -> None:
    operation = upgrade([f"w{number}" for number in range(500)])
    assert summary(summarized(operation), NOW) == summary(operation, NOW)
