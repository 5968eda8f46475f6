"""Rollouts by the real kfctl and coordinator, on the fixed clusters of `make bench-rollouts`."""

from pathlib import Path

import pytest

from tests.bench.rollouts import cluster, report
from tests.bench.rollouts.cases import CASES
from tests.bench.rollouts.history import History
from tests.bench.rollouts.judge import judge

pytestmark = pytest.mark.e2e


def run_without_offence(name: str, directory: Path) -> History:
    history = cluster.run(CASES[name], directory)
    verdict = judge(history)
    assert not verdict.offences, report.describe(directory, history, verdict)
    return history


def changes(history: History) -> list[tuple[str, str]]:
    return [(change.host, change.kind) for change in history.changes]


def test_the_last_ready_pod_stays_when_a_paused_reboot_is_run_again_with_other_flags(tmp_path: Path) -> None:
    history = run_without_offence("last-ready-pod", tmp_path)
    first, second = history.runs
    assert (first.status, second.status) == ("paused", "paused")
    assert any("team-db/db" in loss for loss in second.downtime)
    assert len({host for host, _ in changes(history)}) == 1
    assert len(history.ready_before(second.ended, "team-db/db")) == 1


def test_a_version_whose_pods_crash_after_they_were_ready_reaches_one_worker_and_is_rolled_back(tmp_path: Path) -> None:
    history = cluster.run(CASES["crashes-after-start"], tmp_path)
    verdict = judge(history)
    # A crashing pod may be ready at the moment of the rollback's plan, which then rightly warns about that pod.
    # Whether the pod is still ready at its drain is chance.
    chance_warning = ("false_alarms", history.runs[-1].planned)
    offences = [offence for offence in verdict.offences if (offence.figure, offence.time) != chance_warning]
    assert not offences, report.describe(tmp_path, history, verdict)
    assert [run.status == "succeeded" for run in history.runs] == [False, True]
    assert changes(history) == [("cp1", "upgrade"), ("w1", "upgrade"), ("w1", "rollback"), ("cp1", "rollback")]


def test_a_helper_pod_may_finish_and_a_pod_that_returns_to_its_node_is_evicted_once(tmp_path: Path) -> None:
    history = run_without_offence("newcomers", tmp_path)
    assert [run.status for run in history.runs] == ["succeeded"]
    removed = [pod.workload for _, pod in history.removed_pods()]
    assert removed.count("team-operator/operator") == 1
    assert "team-helper/helper" not in removed
    (reboot,) = history.changes
    (helper,) = history.pods_before(reboot.time, "team-helper/helper")
    assert helper.is_finished


def test_the_plan_says_that_a_budget_will_hold_pods_with_local_volumes(tmp_path: Path) -> None:
    history = run_without_offence("local-volumes", tmp_path)
    (run,) = history.runs
    assert run.status != "succeeded"
    assert ("w1", "reboot") not in changes(history)


def test_workers_go_zone_by_zone_by_the_labels_of_their_kubelets(tmp_path: Path) -> None:
    history = run_without_offence("zones", tmp_path)
    zones = CASES["zones"].zones
    assert [zones[host] for host, _ in changes(history) if host in zones] == list("aaabb")
