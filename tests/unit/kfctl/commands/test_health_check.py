"""`status` and `doctor` request a health check, and report its problems in text, JSON and exit code."""

import json

import pytest
from kubefort.model.reports.health import ClusterHealth, Finding
from msgspec.structs import replace

from tests.support.kfctl import calls
from tests.support.kfctl.overviews import FINE, queried


@pytest.mark.parametrize(("severity", "code"), [("error", 1), ("warning", 0)])
def test_a_problem_is_reported_with_its_cause(cluster, severity, code):
    health = ClusterHealth((Finding("AddonCrashLoop", "the message", "the cause", severity=severity),))
    requests = calls.record(cluster, "GetOverview")
    calls.answer_with(cluster, queried(replace(FINE, time=cluster.now, health=health)))
    for command in ("status", "doctor"):
        result = cluster.kfctl_on("coordinator", command)
        assert (result.exit_code, "the message" in result.stdout, "the cause" in result.stdout) == (code, True, True)
        assert ("warning" in result.stdout.lower()) == (severity == "warning")
        printed = json.loads(cluster.kfctl_on("coordinator", command, "-o", "json").stdout)
        findings = printed["findings"] if command == "status" else printed
        assert [finding["reason"] for finding in findings] == ["AddonCrashLoop"]
    assert [request.check_health for request in requests] == [True] * 4


def test_a_coordinator_that_sends_no_findings_is_not_taken_for_healthy(cluster):
    calls.answer_with(cluster, replace(FINE, version="0.1.0", health=ClusterHealth()))
    for command in ("status", "doctor"):
        result = cluster.kfctl_on("coordinator", command)
        assert (result.exit_code, "the coordinator has 0.1.0" in result.stdout) == (1, True)
