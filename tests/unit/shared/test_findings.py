"""The catalogue gives each report of an agent its fixes, and `kfctl doctor` hides none."""

from __future__ import annotations

import re
from collections.abc import Callable
from typing import Any

import pytest
from kubefort.findings import CATALOGUE, CONTAINERD_DAMAGED, DISK_SPACE, TIMED_OUT, WATCHER_FAILED, describe
from kubefort.model.hosts.status import Check, Condition, Pending
from kubefort.model.reports.fleet import MAX_MESSAGES, NO_HOSTS, queried
from kubefort.model.reports.health import Problem, Reason
from kubefort_coordinator.features.health.hosts import failed_checks

from tests.support.kfctl.fixes import findings
from tests.support.kfctl.overviews import host, overview
from tests.support.paths import REPOSITORY


def doctor(*by_host: tuple[Check, ...]) -> tuple[Problem, ...]:
    hosts = (host(f"w{number}", role="worker", warnings=each) for number, each in enumerate(by_host))
    return findings(queried(overview(*hosts, vip=False), NO_HOSTS))


@pytest.mark.parametrize("others", [0, 2, 40])
def test_every_different_message_is_shown(others: int) -> None:
    a, b, c = (WATCHER_FAILED.check(f"<{each}>") for each in "abc")
    found = doctor(*[(a,)] * others, (a, b, c))
    assert {*re.findall("<(.)>", " ".join(each.message + each.detail for each in found))} == {*"abc"}
    assert {(each.reason, each.subject) for each in found} == {(Reason.HOST_CHECK_FAILED, "WatcherFailed")}


def test_every_different_message_of_a_health_check_is_shown() -> None:
    a, b, c = (TIMED_OUT.check(f"<{each}>") for each in "abc")
    (found,) = failed_checks({"w1": (a, b), "w2": (a, c)})
    assert (found.hosts, re.findall("<(.)>", found.detail)) == (("w1", "w2"), [*"abc"])


def test_the_messages_of_a_large_fleet_are_bounded() -> None:
    (found,) = doctor(*((DISK_SPACE.check(str(number)),) for number in range(60)))
    assert (len(found.hosts), len(found.detail.splitlines())) == (60, MAX_MESSAGES)


@pytest.mark.parametrize("count", [1, 9])
def test_an_unknown_id_is_shown_as_unknown(count: int) -> None:
    check = Check("DiskSpace-New", "error", "<a>")
    found = (*doctor(*[(check,)] * count), *failed_checks({"w1": (check,)}))
    assert [(each.reason, each.severity) for each in found] == [(Reason.UNKNOWN_FINDING, "error")] * 2
    assert all(check.name in each.message and check.message in each.message + each.detail for each in found)


@pytest.mark.parametrize("value", ["/data/containerd", "/a; evil", "$(evil)", "-evil", "/evil\n", "{host}"])
def test_only_a_safe_parameter_reaches_a_command(value: str) -> None:
    (found,) = doctor((CONTAINERD_DAMAGED.check("", parameter=value),))
    expected = ("run", True) if value == "/data/containerd" else ("by-hand", False)
    assert [(each.kind, value in str(each)) for each in found.fixes] == [expected]


def test_a_preflight_report_has_the_fixes_from_the_catalogue() -> None:
    lines = describe(DISK_SPACE.check("full", parameter="/var/lib"), "w1", "\n").splitlines()
    assert lines[1:] == [*map(str, DISK_SPACE.fixes_for("w1", "/var/lib"))]


def test_the_documented_warnings_match_the_catalogue() -> None:
    section = (REPOSITORY / "docs/concepts/health.md").read_text().partition("\n## Early warnings\n")[2]
    rows = re.findall(r"^\| (`[^|]*)\|.*\| (\w+) \|$", section, re.MULTILINE)
    listed = {id: severity.lower() for ids, severity in rows for id in re.findall(r"\w+", ids)}
    elsewhere = {*Reason, "NumCPU", "Mem", "CRI"}  # in the tables of reasons and of preflight checks
    assert listed == {id: each.severity for id, each in CATALOGUE.items() if id not in elsewhere}


@pytest.mark.parametrize(
    "fault",
    [
        lambda why: {"conditions": (Condition("kubelet", False, why),)},
        lambda why: {"conditions": (Condition("kubelet", False, "exited", log=(why,)),)},
        lambda why: {"converged": False, "pending": (Pending("file", "ReconcileFailed", why),)},
    ],
)
def test_each_cause_in_a_large_group_is_shown_once(fault: Callable[[str], dict[str, Any]]) -> None:
    causes = (*["<full>"] * 30, "<read-only>", "<full>")
    hosts = (host(f"w{number}", role="worker", **fault(why)) for number, why in enumerate(causes))
    (found,) = findings(queried(overview(*hosts, vip=False), NO_HOSTS))
    assert re.findall("<(.*?)>", found.detail) == ["full", "read-only"]
