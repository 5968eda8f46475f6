"""`status` and `doctor` request a health check, and report its problems in text, JSON and exit code."""

import json
from typing import Literal

import pytest
from kubefort.model.reports.health import ClusterHealth, Finding

from tests.support.kfctl.cli import Kfctl
from tests.support.kfctl.fake_coordinator import FakeCoordinator
from tests.support.kfctl.overviews import FINE


def reasons(kfctl: Kfctl, command: str) -> list[str]:
    printed = json.loads(kfctl(command, "-o", "json").stdout)
    return [each["reason"] for each in (printed["findings"] if command == "status" else printed)]


@pytest.mark.parametrize("command", ["status", "doctor"])
@pytest.mark.parametrize(("severity", "code"), [("error", 1), ("warning", 0)])
def test_a_problem_is_reported_with_its_cause(
    kfctl: Kfctl, fake: FakeCoordinator, command: str, severity: Literal["error", "warning"], code: int
) -> None:
    fake.overview = FINE
    fake.health = ClusterHealth((Finding("AddonCrashLoop", "the message", "the cause", severity=severity),))
    result = kfctl(command)
    assert (result.exit_code, "the message" in result.stdout, "the cause" in result.stdout) == (code, True, True)
    assert ("warning" in result.stdout.lower()) == (severity == "warning")
    assert reasons(kfctl, command) == ["AddonCrashLoop"]
