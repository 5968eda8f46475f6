"""A finding is declared once. The declaration gives it its fixes, whichever side reports it, and doctor hides none."""

import re
from collections.abc import Callable
from typing import Any

import pytest
from kubefort.findings import (
    CATALOGUE,
    CONTAINERD_DAMAGED,
    DISK_SPACE,
    HEALTH_UNKNOWN,
    HOST_DIVERGED,
    WATCHER_FAILED,
    declare,
    describe,
)
from kubefort.model import document
from kubefort.model.hosts.status import Check, Condition, Pending
from kubefort.model.reports import fixes
from kubefort.model.reports.fleet import NO_HOSTS
from kubefort.model.reports.health import Finding
from kubefort_coordinator.lifecycle.health.diagnosis.groups import EXAMPLES, MAX_MESSAGES
from kubefort_coordinator.lifecycle.health.hosts import failed_checks
from msgspec.structs import replace

from tests.support.kfctl.fixes import sent
from tests.support.kfctl.overviews import host, overview, queried
from tests.support.paths import REPOSITORY


def doctor(*by_host: tuple[Check, ...]) -> tuple[Finding, ...]:
    hosts = (host(f"w{number}", role="worker", warnings=each) for number, each in enumerate(by_host))
    return sent(queried(overview(*hosts, vip=False), NO_HOSTS))


@pytest.mark.parametrize("others", [0, 2, 40])
def test_every_different_message_is_shown(others: int) -> None:
    a, b, c = (WATCHER_FAILED.check(f"<{each}>") for each in "abc")
    found = doctor(*[(a,)] * others, (a, b, c))
    assert {*re.findall("<(.)>", " ".join(each.message + each.detail for each in found))} == {*"abc"}
    assert {(each.reason, each.subject) for each in found} == {("HostCheckFailed", "WatcherFailed")}


def test_every_different_message_of_a_health_check_is_shown() -> None:
    a, b, c = (HEALTH_UNKNOWN.check(f"<{each}>") for each in "abc")
    (found,) = failed_checks({"w1": (a, b), "w2": (a, c)})
    assert (found.hosts, re.findall("<(.)>", found.detail)) == (("w1", "w2"), [*"abc"])


def test_the_messages_of_a_large_fleet_are_bounded() -> None:
    (found,) = doctor(*((DISK_SPACE.check(str(number)),) for number in range(60)))
    assert (len(found.hosts), len(found.detail.splitlines())) == (60, MAX_MESSAGES)


def test_long_messages_of_many_kinds_do_not_make_the_findings_unbounded() -> None:
    def checks(number: int) -> tuple[Check, ...]:
        return tuple(Check(f"Kind{kind}", "warning", f"{number:02000}") for kind in range(60))

    found = doctor(*map(checks, range(25)))
    assert len(found) == 60
    assert len(document.encode(found)) < 1_300_000


def test_a_large_group_offers_to_revoke_only_the_hosts_that_it_names() -> None:
    hosts = [replace(host(f"w{number}", role="worker"), contested="two addresses") for number in range(9)]
    (finding,) = sent(queried(overview(*hosts, vip=False), NO_HOSTS))
    assert [fix.arguments for fix in finding.fixes] == [("kfctl", "node", "revoke", f"w{n}") for n in range(EXAMPLES)]


@pytest.mark.parametrize("count", [1, 9])
def test_an_unknown_id_is_shown_as_unknown(count: int) -> None:
    check = Check("DiskSpace-New", "error", "<a>")
    found = (*doctor(*[(check,)] * count), *failed_checks({"w1": (check,)}))
    assert [(each.reason, each.severity) for each in found] == [("UnknownFinding", "error")] * 2
    assert all(check.name in each.message and check.message in each.message + each.detail for each in found)


@pytest.mark.parametrize("value", ["/data/containerd", "/a; evil", "$(evil)", "-evil", "/evil\n", "{host}"])
def test_only_a_safe_parameter_reaches_a_command(value: str) -> None:
    (found,) = doctor((CONTAINERD_DAMAGED.check("", parameter=value),))
    expected = ("run", True) if value == "/data/containerd" else ("by-hand", False)
    assert [(each.kind, value in str(each)) for each in found.fixes] == [expected]


def test_a_preflight_report_has_the_fixes_from_the_catalogue() -> None:
    lines = describe(DISK_SPACE.check("full", parameter="/var/lib"), "w1", "\n").splitlines()
    assert lines[1:] == [*map(str, DISK_SPACE.fixes_for("w1", "/var/lib"))]


def test_the_documentation_lists_exactly_the_declared_findings() -> None:
    reasons, _, warnings = (REPOSITORY / "docs/concepts/health.md").read_text().partition("\n## Early warnings\n")
    reasons = reasons.partition("\n## Reasons\n")[2].partition("\n## ")[0]
    listed = re.findall(r"`(\w+)`", "".join(re.findall(r"^\| ([^|]*)\|", reasons, re.MULTILINE)))
    for ids, severity in re.findall(r"^\| (`[^|]*)\|.*\| (\w+) \|$", warnings, re.MULTILINE):
        for id in re.findall(r"\w+", ids):
            assert (CATALOGUE[id].severity, CATALOGUE[id].from_agent) == (severity.lower(), True)
            listed.append(id)
    only_in_preflight = ["NumCPU", "Mem", "CRI"]  # in the table of preflight checks
    assert sorted(listed + only_in_preflight) == sorted(CATALOGUE)


def test_a_host_cannot_claim_a_finding_of_the_coordinator() -> None:
    claim = Check(HOST_DIVERGED.id, "error", "restore me")
    for finding in (*doctor((claim,)), *failed_checks({"w1": (claim,)})):
        assert finding.reason == "UnknownFinding"
        assert not any(fix.destructive for fix in finding.fixes)


@pytest.mark.parametrize("count", [1, 40])
def test_a_new_warning_of_an_agent_needs_only_its_declaration(count: int, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("kubefort.findings.CATALOGUE", dict(CATALOGUE))
    fan_stopped = declare(
        "TestFanStopped", "warning", "a fan has stopped", fixes.by_hand("open {host}"), from_agent=True
    )
    (finding,) = doctor(*[(fan_stopped.check("0 rpm"),)] * count)
    assert (finding.subject, len(finding.hosts), finding.command) == ("TestFanStopped", count, "open w0")
    assert finding.message.endswith("0 rpm")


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
    (found,) = sent(queried(overview(*hosts, vip=False), NO_HOSTS))
    assert re.findall("<(.*?)>", found.detail) == ["full", "read-only"]
