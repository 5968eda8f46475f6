"""Ask agents to check their hosts now, and turn their answers into problems."""

import asyncio
import bisect
import math
import time
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from typing import NamedTuple

from kubefort import findings
from kubefort.model.hosts.status import Check
from kubefort.model.reports import fixes, health
from kubefort.model.reports.fixes import Fixes
from kubefort.model.reports.health import Finding, HostHealth
from kubefort.model.text import format_names, one_line

from kubefort_coordinator.core.context import Coordinator
from kubefort_coordinator.core.util import background
from kubefort_coordinator.core.util.fan_out import fan_out
from kubefort_coordinator.lifecycle.health.diagnosis.groups import each_cause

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
    """How long to wait for the agents' answers, in seconds. `math.inf` and None mean no limit.

    `silent_s` and `checking_s` apply only to a host that is late compared with the others. No host is late until
    half of the others have answered.

    Attributes:
        silent_s: The least wait for a late host that has not acknowledged the question.
        checking_s: The least wait for a late host that has acknowledged it.
        limit_s: The longest wait for any host, whatever the others do.
        total_s: The longest wait for all hosts together.
    """

    silent_s: float = math.inf
    checking_s: float = math.inf
    limit_s: float = math.inf
    total_s: float | None = None


@dataclass
class HealthAnswers:
    """Hosts by the outcome of asking them. Disconnected hosts appear in no field.

    Attributes:
        answered: The answer of each host that gave one.
        timed_out: The hosts that stayed silent, or whose question expired.
        checking: The hosts for whose answer the caller has stopped waiting.
        skipped: The hosts that were asked too late or not at all, because the total time ran out.
    """

    answered: dict[str, HostHealth] = field(default_factory=dict)
    timed_out: list[str] = field(default_factory=list)
    checking: list[str] = field(default_factory=list)
    skipped: list[str] = field(default_factory=list)


class _HealthPoll:
    """One round of questions, which collects the outcomes in `answers`. Times are monotonic."""

    def __init__(self, coordinator: Coordinator, host_count: int, timeouts: AnswerTimeouts) -> None:
        self._questions = coordinator.questions.health
        self._host_count = host_count
        self._timeouts = timeouts
        self._sorted_durations: list[float] = []
        self.answers = HealthAnswers()
        self.asked_at: dict[str, float] = {}

    async def ask_host(self, name: str) -> None:
        """Ask one host, and wait until it answers or is late."""
        began = time.monotonic()
        self.asked_at[name] = began
        question = background.start(self._questions.ask(name, None, ANSWER_TIMEOUT_S, SILENT_TIMEOUT_S))
        while True:
            done, _ = await asyncio.wait({question}, timeout=POLL_S)
            if done:
                break
            now = time.monotonic()
            if self._is_silent_too_long(name, now):
                self.answers.timed_out.append(name)
                return
            if self._is_checking_too_long(name, now):
                self.answers.checking.append(name)
                return
        try:
            self.answers.answered[name] = question.result()
        except TimeoutError:
            self.answers.timed_out.append(name)
            return
        bisect.insort(self._sorted_durations, time.monotonic() - began)

    def _is_silent_too_long(self, name: str, now: float) -> bool:
        # The silence of a host counts from the first question that it missed, perhaps that of an earlier caller.
        silent_since = self._questions.silent.get(name)
        if silent_since is None or now - silent_since < self._timeouts.silent_s:
            return False
        waited_s = now - self.asked_at[name]
        return waited_s >= SILENT_TIMEOUT_S and self._is_late(waited_s)

    def _is_checking_too_long(self, name: str, now: float) -> bool:
        waited_s = now - self.asked_at[name]
        if waited_s >= self._timeouts.limit_s:
            return True
        has_acknowledged = name not in self._questions.silent
        return has_acknowledged and waited_s >= self._timeouts.checking_s and self._is_late(waited_s)

    def _is_late(self, waited_s: float) -> bool:
        """Return whether a wait is SLOWER times the median of the answers. False until half of the hosts answered."""
        durations = self._sorted_durations
        expected_answers = min(self._host_count - len(self.answers.timed_out), AT_ONCE)
        if not durations or 2 * len(durations) < expected_answers:
            return False
        median_s = durations[len(durations) // 2]
        return waited_s >= SLOWER * median_s


async def ask(coordinator: Coordinator, names: Sequence[str], timeouts: AnswerTimeouts) -> HealthAnswers:
    """Ask every connected host once. The question to a host that is late stays open for ANSWER_TIMEOUT_S."""
    connected = [name for name in names if coordinator.sessions.session(name).connections]
    poll = _HealthPoll(coordinator, len(connected), timeouts)
    outcome = await fan_out(connected, poll.ask_host, timeout=None, at_once=AT_ONCE, total=timeouts.total_s)

    answers = poll.answers
    fair_wait_s = FAIR_SHARE * (timeouts.total_s or 0.0)
    now = time.monotonic()
    # These hosts were still being waited for when the total time ran out. One that has had a fair share of that time
    # is slow. One that was asked only near the end counts as skipped.
    for name in outcome.failures:
        if now - poll.asked_at[name] >= fair_wait_s:
            answers.checking.append(name)
        else:
            answers.skipped.append(name)
    answers.skipped += outcome.not_asked
    return answers


async def ask_and_wait(coordinator: Coordinator, names: Sequence[str]) -> HealthAnswers:
    """Ask every connected host once, and give each BUSY_GRACE_S to answer.

    Use this in a loop. `ask` returns at once for a host that is late, so a loop would add to its load.
    """
    connected = [name for name in names if coordinator.sessions.session(name).connections]
    outcome = await fan_out(connected, coordinator.questions.ask_health, timeout=None, at_once=AT_ONCE)
    return HealthAnswers(answered=outcome.results, timed_out=list(outcome.failures))


def unchecked(coordinator: Coordinator, answers: HealthAnswers, silent_s: float) -> list[Finding]:
    """Report the hosts whose current health is unknown, in one finding for each cause.

    A host that has timed out is an error only if its agent is stuck: it has acknowledged no question for
    `silent_s`, or has answered none for BUSY_GRACE_S.
    """
    problems = []
    questions = coordinator.questions.health
    now = time.monotonic()
    stuck = set()
    for name in answers.timed_out:
        unacknowledged_s = now - questions.silent.get(name, now)
        unanswered_s = now - questions.unanswered.get(name, now)
        if unacknowledged_s >= silent_s or unanswered_s >= health.BUSY_GRACE_S:
            stuck.add(name)
    if hosts := tuple(sorted(set(answers.timed_out) - stuck)):
        message = f"kubefort-agent has not answered in time on {format_names(hosts)}"
        detail = "the host may be busy; the previous result is shown"
        suggested_fixes: Fixes = (fixes.inspect("kfctl", "doctor", hosts[0]),)
        problems.append(findings.AGENT_TIMEOUT.report(message, detail, fixes=suggested_fixes, hosts=hosts))
    if hosts := tuple(sorted(stuck)):
        message = f"kubefort-agent does not respond on {format_names(hosts)}"
        detail = "no answer to a health check, so the reported state may be out of date"
        suggested_fixes = fixes.merged([fixes.of_silent_agent(name) for name in hosts[: fixes.MAX_HOSTS]])
        problems.append(
            findings.AGENT_TIMEOUT.report(message, detail, fixes=suggested_fixes, hosts=hosts, severity="error")
        )
    if hosts := tuple(sorted(answers.checking)):
        message = f"the health check has not finished on {format_names(hosts)}"
        suggested_fixes = (fixes.inspect("kfctl", "doctor", hosts[0]),)
        detail = "a check is slow if something does not respond; the previous result is shown"
        problems.append(findings.CHECK_PENDING.report(message, detail, fixes=suggested_fixes, hosts=hosts))
    if hosts := tuple(sorted(answers.skipped)):
        message = f"there was no time to check {format_names(hosts)}"
        detail = "the previous results are shown"
        suggested_fixes = (fixes.inspect("kfctl", "doctor", shows="continues with these hosts"),)
        problems.append(findings.CHECK_PENDING.report(message, detail, fixes=suggested_fixes, hosts=hosts))
    return problems


class _CheckOnHost(NamedTuple):
    host: str
    check: Check


def failed_checks(failed: Mapping[str, Sequence[Check]]) -> list[Finding]:
    """Turn each host's failed checks into one finding for each kind of check, with all hosts that have it."""
    by_finding_id: dict[str, list[_CheckOnHost]] = {}
    for name in sorted(failed):
        for check in failed[name]:
            by_finding_id.setdefault(check.name, []).append(_CheckOnHost(name, check))
    return [_merge_into_finding(occurrences) for occurrences in by_finding_id.values()]


def _merge_into_finding(occurrences: Sequence[_CheckOnHost]) -> Finding:
    """Return the finding for one check that failed on several hosts. The worst gives the severity and the fixes."""
    errors_first = sorted(occurrences, key=lambda occurrence: occurrence.check.severity != "error")
    worst = errors_first[0]
    hosts = tuple(dict.fromkeys(occurrence.host for occurrence in errors_first))
    declared = findings.of(worst.check)
    summary = f"unknown finding {worst.check.name}" if declared is findings.UNKNOWN_FINDING else declared.summary
    return declared.report(
        f"{summary} on {format_names(hosts)}",
        each_cause([(host, one_line(check.message, 400)) for host, check in errors_first]),
        fixes=declared.fixes_for(worst.host, worst.check.parameter),
        hosts=hosts,
        severity=worst.check.severity,
    )
