"""Decide which hosts a health check asks, and how long it waits (docs/concepts/health.md).

Nothing is ever assumed to be fine: what has not answered in time is reported, with its previous result if it has one.
"""

from __future__ import annotations

import asyncio
import dataclasses
import math
import time
from collections.abc import Collection, Mapping, Sequence

from kubefort import findings
from kubefort.diagnosis import host_rows
from kubefort.model.hosts.status import Check
from kubefort.model.reports import fleet, health
from kubefort.model.reports.health import ClusterHealth, HostHealth
from kubefort.model.settings.cluster import CONTROL_PLANE
from kubefort.model.text import format_names
from msgspec.structs import replace

from kubefort_coordinator.core.context import Coordinator
from kubefort_coordinator.core.util.background import Latest
from kubefort_coordinator.features.health import cluster, hosts
from kubefort_coordinator.features.health.hosts import AnswerTimeouts

LIVE_WORKERS = 20
"""A quick check asks all control-plane hosts, and this many workers. A fleet with no more workers is small."""

THOROUGH = AnswerTimeouts(silent_s=hosts.SILENT_ERROR_S, checking_s=math.inf, total_s=15.0)
SMALL = AnswerTimeouts(checking_s=1.0)
"""A few hosts are often virtual machines that share processors, and their median says little."""
LARGE = AnswerTimeouts(silent_s=0.5, checking_s=0.4)
LARGE_AND_UNHEALTHY = AnswerTimeouts(silent_s=0.5, checking_s=0.2, limit_s=0.2)
"""No answer can change the verdict."""

STILL_SILENT_S = 1.5
"""A host that is not asked is reported if it has not acknowledged an earlier check for this long."""

API_REUSE_S = 5.0
API_MAX_AGE_S = 300.0
"""A large fleet reuses the result of the API check, and falls back on it while the API is slow, for this long."""

_FINE = ("Ready", "Paused", "Unknown")


class Checker:
    """Checks the health of the cluster on request."""

    def __init__(self, coordinator: Coordinator) -> None:
        self._coordinator = coordinator
        self._api: Latest[cluster.ApiResult] = Latest()
        self._turn = 0
        self._first_skipped = ""
        self._api_timeouts: tuple[float, float] | None = None

    async def check(
        self, rows: Sequence[host_rows.Row], query: fleet.HostQuery, *, thorough: bool
    ) -> tuple[dict[str, HostHealth], ClusterHealth]:
        """Return the agents' answers by host, and the problems. `thorough` asks every host that `query` matches."""
        coordinator = self._coordinator
        began = time.monotonic()
        small = _is_small(rows)
        unhealthy = any(map(_has_error, rows))
        timeouts = THOROUGH if thorough else SMALL if small else LARGE_AND_UNHEALTHY if unhealthy else LARGE
        if small:
            timeouts = dataclasses.replace(timeouts, silent_s=self._silence_s(rows, {}))
        fresh = thorough or small
        reading = None
        if fresh or self._api.age > API_REUSE_S:
            reading = self._api.refresh(lambda: self._read_api(thorough=thorough), share=not fresh)
        chosen = self._choose(rows, query, thorough=thorough)
        answers = await hosts.ask(coordinator, chosen, timeouts)
        self._first_skipped = next(iter(answers.skipped), self._first_skipped)
        answers.timed_out += self._still_silent(rows, set(chosen))
        failed, unchecked = _host_checks(rows, answers, {host.name for host in coordinator.hosts.members()})
        problems = hosts.unchecked(coordinator, answers, self._silence_s(rows, answers.answered))
        found = hosts.failed_checks(failed)

        if reading is not None:
            await asyncio.wait({reading}, timeout=None if thorough else began + timeouts.checking_s - time.monotonic())
            has_previous = not fresh and self._api.age < API_MAX_AGE_S
            answered = answers.answered.values()
            decided = (
                any(_is_certain(each.reason, each.severity) for each in (*problems, *found))
                or any(condition.failed for answer in answered for condition in answer.conditions)
                or any(row.state not in _FINE for row in rows if row.name not in answers.answered)
            )
            if not reading.done() and not has_previous and not decided:
                await asyncio.wait({reading})
        api, age = self._api_result(reading, fresh=fresh)
        if self._is_api_only_slow(api, rows, answers):
            api = api._replace(problems=[replace(problem, severity="warning") for problem in api.problems])
        problems += (*api.problems, *await cluster.downgrade_dns_failures(coordinator, api.states, found))
        if unchecked:
            message = f"not checked yet: {format_names(unchecked)}"
            detail = "the agent has just started"
            problems.append(findings.CHECK_PENDING.report(message, detail, hosts=tuple(unchecked)))
        if any(row.checks is not None and row.name not in answers.answered for row in rows):
            age = max(age, health.MAX_RESULT_AGE_S)
        return answers.answered, ClusterHealth(tuple(problems), len(answers.answered), round(age))

    def _silence_s(self, rows: Sequence[host_rows.Row], answered: Mapping[str, HostHealth]) -> float:
        """Return how long an agent must be silent to count as failed. Any busy host may be the coordinator's own."""
        reports = (answered.get(row.name) or self._coordinator.sessions.session(row.name).status for row in rows)
        idle = _is_small(rows) and not any(report and report.busy for report in reports)
        return hosts.IDLE_SILENT_ERROR_S if idle else hosts.SILENT_ERROR_S

    def _is_api_only_slow(
        self, api: cluster.ApiResult, rows: Sequence[host_rows.Row], answers: hosts.HealthAnswers
    ) -> bool:
        """Return whether a busy control-plane host explains that the API timed out, and has not done so for long."""
        if not api.timed_out:
            return False
        now = self._coordinator.monotonic()
        first, last = self._api_timeouts or (now, now)
        first = first if now - last < health.BUSY_GRACE_S else now  # no check ran in between
        self._api_timeouts = first, now
        planes = [row.name for row in rows if row.traits.role == CONTROL_PLANE and row.state in _FINE]
        found = [answers.answered.get(name) for name in planes]
        busy = any(each is None or (each.busy and not any(c.failed for c in each.conditions)) for each in found)
        return busy and now - first < health.BUSY_GRACE_S

    async def _read_api(self, *, thorough: bool) -> cluster.ApiResult:
        result = await cluster.check_api(self._coordinator, "thorough" if thorough else "quick")
        if not result.timed_out:
            self._api_timeouts = None
        return result

    def _api_result(
        self, reading: asyncio.Task[cluster.ApiResult] | None, *, fresh: bool
    ) -> tuple[cluster.ApiResult, float]:
        """Return the best result that there is, and its age in seconds."""
        if reading is not None and reading.done():
            return reading.result(), 0.0
        previous = self._api.result if not fresh and self._api.age < API_MAX_AGE_S else None
        if reading is None and previous is not None:
            return previous, self._api.age
        message = "nodes and add-ons are still being checked through the Kubernetes API"
        detail = f"the result shown is {self._api.age:.0f} s old" if previous else "there is no result yet"
        pending = findings.CHECK_PENDING.report(message, detail)
        if previous is None:
            return cluster.ApiResult([], [pending]), 0.0
        return previous._replace(problems=[*previous.problems, pending]), self._api.age

    def _choose(self, rows: Sequence[host_rows.Row], query: fleet.HostQuery, *, thorough: bool) -> list[str]:
        """Return the hosts to ask. In a large fleet, workers take turns after those that are selected or suspect."""
        if _is_small(rows):
            return [row.name for row in rows]
        connected = [row for row in rows if row.state not in fleet.DISCONNECTED]
        planes = [row.name for row in connected if row.traits.role == CONTROL_PLANE]
        workers = [row for row in connected if row.traits.role != CONTROL_PLANE]
        # A host's state may change with its answer, so the states do not choose.
        selected = host_rows.matching(workers, replace(query, states=()))
        if thorough:
            names = [row.name for row in selected]
            start = names.index(self._first_skipped) if self._first_skipped in names else 0
            return [*planes, *names[start:], *names[:start]]
        failing = [row for row in selected if row.checks][: LIVE_WORKERS // 2]
        self._turn = (self._turn + LIVE_WORKERS) % max(1, len(selected))
        in_turn = (*failing, *selected[self._turn : self._turn + LIVE_WORKERS], *selected[:LIVE_WORKERS])
        silent = self._coordinator.questions.health.silent
        suspects = [row.name for row in selected if row.name in silent][: LIVE_WORKERS // 4]
        return [*planes, *list(dict.fromkeys((*suspects, *(row.name for row in in_turn))))[:LIVE_WORKERS]]

    def _still_silent(self, rows: Sequence[host_rows.Row], asked: Collection[str]) -> list[str]:
        """Return the connected hosts that were not asked now, and have not even acknowledged an earlier check."""
        silent = self._coordinator.questions.health.silent
        since = time.monotonic() - STILL_SILENT_S
        others = (row.name for row in rows if row.name in silent and row.state not in fleet.DISCONNECTED)
        return [name for name in others if name not in asked and silent[name] <= since]

    def with_reconnected(
        self, found: ClusterHealth, rows: Sequence[host_rows.Row], answered: Collection[str]
    ) -> ClusterHealth:
        """Report the nodes of a small fleet that are connected now, but were not when the check reached them."""
        if not _is_small(rows):
            return found
        reasons = (findings.AGENT_TIMEOUT.id, findings.CHECK_PENDING.id)
        asked = {*answered, *(name for each in found.problems if each.reason in reasons for name in each.hosts)}
        others = (row.name for row in rows if row.state not in fleet.DISCONNECTED and row.name not in asked)
        names = tuple(name for name in others if self._coordinator.records.require_host(name).stage == "node")
        if not names:
            return found
        message = f"could not check {format_names(names)}"
        why = "kubefort-agent was disconnected when the check began"
        problem = findings.AGENT_TIMEOUT.report(message, why, hosts=names)
        return replace(found, problems=(problem, *found.problems))


def _is_small(rows: Sequence[host_rows.Row]) -> bool:
    return sum([row.traits.role != CONTROL_PLANE for row in rows]) <= LIVE_WORKERS


def _is_certain(reason: str, severity: str) -> bool:
    """Return whether a problem is an error whatever the API says. Its result can make a DNS failure a warning."""
    return severity == "error" and reason not in (findings.DNS_TIMEOUT.id, findings.DNS_FAILED.id)


def _has_error(row: host_rows.Row) -> bool:
    """Return whether a host makes the cluster unhealthy, judged by its state and its own last check."""
    if row.state not in _FINE:
        return True
    return bool(row.checks) and any(each.severity == "error" for each in row.checks or ())


def _host_checks(
    rows: Sequence[host_rows.Row], answers: hosts.HealthAnswers, members: Collection[str]
) -> tuple[Mapping[str, Sequence[Check]], list[str]]:
    """Return each node's newest failed checks, and the nodes without any result. A joining host may lack kube-proxy."""
    failed = {}
    unchecked = []
    reported = {*answers.timed_out, *answers.checking}
    for row in rows:
        answer = answers.answered.get(row.name)
        checks = answer.checks if answer else row.checks
        if checks and row.name in members:
            failed[row.name] = checks
        elif (
            checks is None and row.state not in fleet.DISCONNECTED and row.name in members and row.name not in reported
        ):
            unchecked.append(row.name)
    return failed, unchecked
