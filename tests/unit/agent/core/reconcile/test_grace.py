from pathlib import Path

import pytest
from kubefort.model.reports.health import BUSY_GRACE_S
from kubefort.system import files
from kubefort_agent.core.reconcile.grace import GracePeriods

from tests.support.agent.processes import process

BUSY = "9000.00 1.00 1.00 1/900 42"


@pytest.mark.parametrize(
    ("load", "unknown"), [(BUSY, True), ("0.50 0.50 0.50 9000/9900 42", True), ("0.50 9000.00 0.50 1/900 42", False)]
)
def test_only_a_current_overload_excuses_a_timeout(tmp_path: Path, load: str, unknown: bool) -> None:
    files.write(tmp_path / "proc/loadavg", load)
    assert GracePeriods(tmp_path).is_unknown("etcd", ok=False, timed_out=True) is unknown


def test_an_answer_renews_the_grace_and_a_fault_ends_it(tmp_path: Path) -> None:
    files.write(tmp_path / "proc/loadavg", BUSY)
    now = 0.0
    grace = GracePeriods(tmp_path, lambda: now)
    for seconds, result, unknown in (
        (0, "timeout", True),
        (BUSY_GRACE_S - 1, "timeout", True),
        (0, "ok", False),
        (2, "timeout", True),
        (BUSY_GRACE_S, "timeout", False),
        (0, "ok", False),
        (0, "refused", False),
        (0, "timeout", False),
    ):
        now += seconds
        assert grace.is_unknown("etcd", ok=result == "ok", timed_out=result == "timeout") is unknown


@pytest.mark.parametrize(("state", "unknown"), [("S", True), ("D", True), ("T", False)])
def test_the_load_does_not_excuse_a_stopped_process(tmp_path: Path, state: str, unknown: bool) -> None:
    files.write(tmp_path / "proc/loadavg", BUSY)
    process(tmp_path, 7, "/usr/bin/dockerd", state=state)
    assert GracePeriods(tmp_path).is_unknown("docker", ok=False, timed_out=True) is unknown


@pytest.mark.parametrize(
    ("resource", "full", "busy"), [("io", 60, True), ("memory", 60, True), ("io", 5, False), ("cpu", 60, False)]
)
def test_a_stalled_host_is_busy_whatever_its_load(tmp_path: Path, resource: str, full: int, busy: bool) -> None:
    files.write(tmp_path / "proc/loadavg", "0.50 0.50 0.50 1/900 42")
    rest = "avg60=90.00 avg300=90.00 total=1"
    files.write(tmp_path / "proc/pressure" / resource, f"some avg10=90.00 {rest}\nfull avg10={full}.00 {rest}\n")
    assert GracePeriods(tmp_path).is_busy() is busy
