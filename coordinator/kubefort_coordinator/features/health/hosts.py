"""Ask agents to check their hosts now, and turn their answers into problems."""

from __future__ import annotations

import asyncio
import bisect
import math
import time
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field

from kubefort import findings
from kubefort.diagnosis.groups import each_cause
from kubefort.model.hosts.status import Check
from kubefort.model.reports import fixes, health
from kubefort.model.reports.fixes import Fixes
from kubefort.model.reports.health import Finding, HostHealth
from kubefort.model.text import format_names, one_line

from kubefort_coordinator.core.context import Coordinator
from kubefort_coordinator.core.util import background
from kubefort_coordinator.core.util.fan_out import fan_out

SILENT_ERROR_S = 10.0
"""An agent that has not even acknowledged a check for this long is not just slow. Its stream ends after 15 s."""
IDLE_SILENT_ERROR_S = 3.0
"""The same in a small fleet in which no host is busy."""
ANSWER_TIMEOUT_S = 12.0
SILENT_TIMEOUT_S = 0.2
"""For a host that has still not answered an earlier check."""
AT_ONCE = 128
"""This limits the load on the coordinator and on CoreDNS."""
SLOWER = 3.0
"""A host is late only if it takes this many times the median of the others, which grows with the load."""
POLL_S = 0.02
FAIR_SHARE = 0.2
"""A host that had less than this share of the total time is not slow, and counts as not asked."""


@dataclass(frozen=True)
class AnswerTimeouts:
    """The least seconds to wait for a late host once half of the others have answered. Until then, none is late.

    Attributes:
        silent_s: For a host that has not acknowledged the question.
        checking_s: For a host that has.
        limit_s: The most seconds to wait for any host, whatever the others do.
        total_s: The most seconds for all hosts together.
    """

    silent_s: float = math.inf
    checking_s: float = math.inf
    limit_s: float = math.inf
    total_s: float | None = None


@dataclass
class HealthAnswers:
    """Hosts by the outcome of asking them. `skipped` had no turn in time. Disconnected hosts appear in no field."""

    answered: dict[str, HostHealth] = field(default_factory=dict)
    timed_out: list[str] = field(default_factory=list)
    checking: list[str] = field(default_factory=list)
    skipped: list[str] = field(default_factory=list)


async def ask(coordinator: Coordinator, names: Sequence[str], timeouts: AnswerTimeouts) -> HealthAnswers:
    """Ask every connected host once. The question to a host that is late stays open for ANSWER_TIMEOUT_S."""
    answers = HealthAnswers()
    durations = list[float]()
    checks = coordinator.questions.health
    asked = [name for name in names if coordinator.sessions.session(name).connections]
    asked_at: dict[str, float] = {}

    def usual() -> float:
        """Return the seconds after which a host is late compared with the others."""
        enough = durations and 2 * len(durations) >= min(len(asked) - len(answers.timed_out), AT_ONCE)
        return SLOWER * durations[len(durations) // 2] if enough else math.inf

    async def one(name: str) -> None:
        began = asked_at[name] = time.monotonic()
        question = background.start(checks.ask(name, None, ANSWER_TIMEOUT_S, SILENT_TIMEOUT_S))
        while not (await asyncio.wait({question}, timeout=POLL_S))[0]:
            now = time.monotonic()
            since = checks.silent.get(name)
            waited, late = now - began, usual()
            # The silence of a host counts from the first question that it missed, perhaps that of an earlier caller.
            if since is not None and now - since >= timeouts.silent_s and waited >= max(late, SILENT_TIMEOUT_S):
                return answers.timed_out.append(name)
            if waited >= timeouts.limit_s or (since is None and waited >= max(late, timeouts.checking_s)):
                return answers.checking.append(name)
        try:
            answers.answered[name] = question.result()
        except TimeoutError:
            return answers.timed_out.append(name)
        return bisect.insort(durations, time.monotonic() - began)

    outcome = await fan_out(asked, one, timeout=None, at_once=AT_ONCE, total=timeouts.total_s)
    latest = time.monotonic() - FAIR_SHARE * (timeouts.total_s or 0.0)
    answers.checking += (name for name in outcome.failures if asked_at[name] <= latest)
    answers.skipped = [*(name for name in outcome.failures if asked_at[name] > latest), *outcome.not_asked]
    return answers


async def ask_and_wait(coordinator: Coordinator, names: Sequence[str]) -> HealthAnswers:
    """Ask every connected host once, and give each BUSY_GRACE_S to answer.

    Use this in a loop. `ask` returns at once for a host that is late, so a loop would add to its load.
    """
    asked = [name for name in names if coordinator.sessions.session(name).connections]
    found = await fan_out(asked, coordinator.questions.ask_health, timeout=None, at_once=AT_ONCE)
    return HealthAnswers(answered=found.results, timed_out=list(found.failures))


def unchecked(coordinator: Coordinator, answers: HealthAnswers, silent_s: float) -> list[Finding]:
    """Report the hosts whose current health is unknown. Silence is an error only if it has lasted for `silent_s`."""
    found = []
    checks = coordinator.questions.health
    now = time.monotonic()
    stuck = {
        name
        for name in answers.timed_out
        if now - checks.silent.get(name, now) >= silent_s
        or now - checks.unanswered.get(name, now) >= health.BUSY_GRACE_S
    }
    if hosts := tuple(sorted(set(answers.timed_out) - stuck)):
        message = f"kubefort-agent has not answered in time on {format_names(hosts)}"
        detail = "the host may be busy; the previous result is shown"
        todo: Fixes = (fixes.inspect("kfctl", "doctor", hosts[0]),)
        found.append(findings.AGENT_TIMEOUT.report(message, detail, fixes=todo, hosts=hosts))
    if hosts := tuple(sorted(stuck)):
        message = f"kubefort-agent does not respond on {format_names(hosts)}"
        detail = "no answer to a health check, so the reported state may be out of date"
        todo = fixes.merged([fixes.of_silent_agent(name) for name in hosts[: fixes.MAX_HOSTS]])
        found.append(findings.AGENT_TIMEOUT.report(message, detail, fixes=todo, hosts=hosts, severity="error"))
    if hosts := tuple(sorted(answers.checking)):
        message = f"the health check has not finished on {format_names(hosts)}"
        todo = (fixes.inspect("kfctl", "doctor", hosts[0]),)
        detail = "a check is slow if something does not respond; the previous result is shown"
        found.append(findings.CHECK_PENDING.report(message, detail, fixes=todo, hosts=hosts))
    if hosts := tuple(sorted(answers.skipped)):
        message = f"there was no time to check {format_names(hosts)}"
        detail = "the previous results are shown"
        todo = (fixes.inspect("kfctl", "doctor", shows="continues with these hosts"),)
        found.append(findings.CHECK_PENDING.report(message, detail, fixes=todo, hosts=hosts))
    return found


def failed_checks(failed: Mapping[str, Sequence[Check]]) -> list[Finding]:
    """Report each finding once, with all hosts that have it and their different messages, errors before warnings."""
    by_id: dict[str, list[tuple[str, Check]]] = {}
    for name in sorted(failed):
        for check in failed[name]:
            by_id.setdefault(check.name, []).append((name, check))
    found = []
    for id, checks in by_id.items():
        checks.sort(key=lambda each: each[1].severity != "error")
        hosts = tuple(dict(checks))
        first = checks[0][1]
        declared = findings.of(first)
        summary = f"unknown finding {id}" if declared is findings.UNKNOWN_FINDING else declared.summary
        message = f"{summary} on {format_names(hosts)}"
        detail = each_cause([(name, one_line(check.message, 400)) for name, check in checks])
        todo = declared.fixes_for(hosts[0], first.parameter)
        found.append(declared.report(message, detail, fixes=todo, hosts=hosts, severity=first.severity))
    return found
