"""Decide which hosts a health check asks, and how long it waits (docs/concepts/health.md).

Nothing is ever assumed to be fine: what has not answered in time is reported, with its previous result if it has one.
"""

import asyncio
import dataclasses
import math
import time
from collections.abc import Collection, Mapping, Sequence

from kubefort import findings
from kubefort.model.hosts.status import Check
from kubefort.model.reports import fleet, health
from kubefort.model.reports.health import ClusterHealth, Finding, HostHealth
from kubefort.model.settings.cluster import CONTROL_PLANE
from kubefort.model.text import format_names
from msgspec.structs import replace

from kubefort_coordinator.core.context import Coordinator
from kubefort_coordinator.core.util.background import Latest
from kubefort_coordinator.lifecycle.health import cluster, hosts, network_policies
from kubefort_coordinator.lifecycle.health.diagnosis import host_rows
from kubefort_coordinator.lifecycle.health.hosts import AnswerTimeouts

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

_HEALTHY_STATES = ("Ready", "NotJoined", "Paused", "Unknown")


class Checker:
    """Checks the health of the cluster on request."""

    def __init__(self, coordinator: Coordinator) -> None:
        self._coordinator = coordinator
        self._api: Latest[cluster.ApiResult] = Latest()
        # Where the last quick check of a large fleet began in the list of workers.
        self._worker_offset = 0
        # The host with which the next thorough check begins, because the last one ran out of time there.
        self._first_skipped: str | None = None
        # The times of the first and the last in a series of API timeouts, or None if the API has answered since.
        self._api_timeouts: tuple[float, float] | None = None

    async def check(
        self, rows: Sequence[host_rows.Row], query: fleet.HostQuery, *, thorough: bool
    ) -> tuple[dict[str, HostHealth], ClusterHealth]:
        """Return the agents' answers by host, and the problems. `thorough` asks every host that `query` matches."""
        coordinator = self._coordinator
        began = time.monotonic()
        timeouts = self._choose_timeouts(rows, thorough=thorough)

        # The API is read while the hosts are asked. Only a quick check of a large fleet may use an earlier result.
        may_reuse = not thorough and not _is_small_fleet(rows)
        reading = None  # the task that reads the API, unless a recent result is reused
        if not may_reuse or self._api.age > API_REUSE_S:
            reading = self._api.refresh(lambda: self._read_api(thorough=thorough), share=may_reuse)

        answers = await self._ask_hosts(rows, query, timeouts, thorough=thorough)
        failed, never_checked = _host_checks(rows, answers, {host.name for host in coordinator.hosts.members()})
        problems = hosts.unchecked(coordinator, answers, self._silence_s(rows, answers.answered))
        host_problems = hosts.failed_checks(failed)

        if reading is not None:
            time_left_s = None if thorough else began + timeouts.checking_s - time.monotonic()
            await asyncio.wait({reading}, timeout=time_left_s)
            # Wait for a slow API only if no earlier result can stand in, and the verdict depends on it.
            has_previous = may_reuse and self._api.age < API_MAX_AGE_S
            lacks_api_result = not reading.done() and not has_previous
            if lacks_api_result and not _is_unhealthy(rows, answers, [*problems, *host_problems]):
                await asyncio.wait({reading})
        api, age = self._api_result(reading, may_reuse=may_reuse)
        # An API that is only slow does not make the cluster unhealthy.
        if self._is_api_only_slow(api, rows, answers):
            problems += [replace(problem, severity="warning") for problem in api.problems]
        else:
            problems += api.problems
        # The hosts' problems are added only now, because the state of CoreDNS decides how severe a DNS failure is.
        host_problems = network_policies.with_unprotected_hosts(host_problems, api.policy_names, api.problems)
        problems += await cluster.downgrade_dns_failures(coordinator, api.states, host_problems)

        if never_checked:
            message = f"not checked yet: {format_names(never_checked)}"
            detail = "the agent has just started"
            problems.append(findings.CHECK_PENDING.report(message, detail, hosts=tuple(never_checked)))
        # A host that did not answer now is judged by its agent's last periodic check, which makes the result older.
        uses_periodic_results = any(row.checks is not None and row.name not in answers.answered for row in rows)
        if uses_periodic_results:
            age = max(age, health.MAX_RESULT_AGE_S)
        return answers.answered, ClusterHealth(tuple(problems), len(answers.answered), round(age))

    def _choose_timeouts(self, rows: Sequence[host_rows.Row], *, thorough: bool) -> AnswerTimeouts:
        if _is_small_fleet(rows):
            return dataclasses.replace(THOROUGH if thorough else SMALL, silent_s=self._silence_s(rows, answered={}))
        if thorough:
            return THOROUGH
        return LARGE_AND_UNHEALTHY if any(map(_has_error, rows)) else LARGE

    async def _ask_hosts(
        self, rows: Sequence[host_rows.Row], query: fleet.HostQuery, timeouts: AnswerTimeouts, *, thorough: bool
    ) -> hosts.HealthAnswers:
        chosen = self._choose_hosts(rows, query, thorough=thorough)
        answers = await hosts.ask(self._coordinator, chosen, timeouts)
        if answers.skipped:
            self._first_skipped = answers.skipped[0]
        answers.timed_out += self._still_silent(rows, set(chosen))
        return answers

    def _silence_s(self, rows: Sequence[host_rows.Row], answered: Mapping[str, HostHealth]) -> float:
        """Return how long an agent must be silent to count as failed: less in a small fleet with no busy host."""
        if not _is_small_fleet(rows):
            return hosts.SILENT_ERROR_S
        for row in rows:
            report = answered.get(row.name) or self._coordinator.sessions.session(row.name).status
            # The busy host may be the coordinator's own, which delays the answers of all.
            if report and report.busy:
                return hosts.SILENT_ERROR_S
        return hosts.IDLE_SILENT_ERROR_S

    def _is_api_only_slow(
        self, api: cluster.ApiResult, rows: Sequence[host_rows.Row], answers: hosts.HealthAnswers
    ) -> bool:
        """Record a timeout of the API, and return whether a busy control-plane host excuses it for now."""
        if not api.timed_out:
            return False
        now = self._coordinator.monotonic()
        first_timeout, last_timeout = self._api_timeouts or (now, now)
        # After a long time without a check, nothing shows that the API was slow in between.
        if now - last_timeout >= health.BUSY_GRACE_S:
            first_timeout = now
        self._api_timeouts = (first_timeout, now)
        if now - first_timeout >= health.BUSY_GRACE_S:
            return False
        control_planes = [row.name for row in rows if row.traits.role == CONTROL_PLANE and row.state in _HEALTHY_STATES]
        return any(_is_only_busy(answers.answered.get(name)) for name in control_planes)

    async def _read_api(self, *, thorough: bool) -> cluster.ApiResult:
        result = await cluster.check_api(self._coordinator, "thorough" if thorough else "quick")
        if not result.timed_out:
            self._api_timeouts = None
        return result

    def _api_result(
        self, reading: asyncio.Task[cluster.ApiResult] | None, *, may_reuse: bool
    ) -> tuple[cluster.ApiResult, float]:
        """Return the result of `reading` if it has finished, or else an earlier one, and its age in seconds.

        `reading` is None if the earlier result was so recent that no new one was started.
        """
        if reading is not None and reading.done():
            return reading.result(), 0.0
        previous = self._api.result if may_reuse and self._api.age < API_MAX_AGE_S else None
        message = "nodes and add-ons are still being checked through the Kubernetes API"
        if previous is None:
            return cluster.ApiResult([], [findings.CHECK_PENDING.report(message, "there is no result yet")]), 0.0
        if reading is None:
            return previous, self._api.age
        pending = findings.CHECK_PENDING.report(message, f"the result shown is {self._api.age:.0f} s old")
        return previous._replace(problems=[*previous.problems, pending]), self._api.age

    def _choose_hosts(self, rows: Sequence[host_rows.Row], query: fleet.HostQuery, *, thorough: bool) -> list[str]:
        """Return the hosts to ask: all of a small fleet, or else the control-plane hosts and the selected workers."""
        if _is_small_fleet(rows):
            return [row.name for row in rows]
        connected = [row for row in rows if row.state not in fleet.DISCONNECTED]
        control_planes = [row.name for row in connected if row.traits.role == CONTROL_PLANE]
        workers = [row for row in connected if row.traits.role != CONTROL_PLANE]
        # Ignore the query's filter on states, because a host's state may change with its answer.
        selected = host_rows.matching(workers, replace(query, states=()))
        if not thorough:
            return control_planes + self._sample_workers(selected)
        names = [row.name for row in selected]
        # Begin with the first host that an earlier check skipped, so that repeated checks reach every host.
        start = 0
        if self._first_skipped is not None and self._first_skipped in names:
            start = names.index(self._first_skipped)
        return control_planes + names[start:] + names[:start]

    def _sample_workers(self, workers: Sequence[host_rows.Row]) -> list[str]:
        """Choose LIVE_WORKERS workers: some silent ones, some failing ones, and then the next of a rotation."""
        names = [row.name for row in workers]
        silent = [name for name in names if name in self._coordinator.questions.health.silent]
        failing = [row.name for row in workers if row.checks]
        self._worker_offset = (self._worker_offset + LIVE_WORKERS) % max(1, len(names))
        # At the end of the list, the rotation continues with its start.
        rotation = names[self._worker_offset : self._worker_offset + LIVE_WORKERS] + names[:LIVE_WORKERS]
        candidates = silent[: LIVE_WORKERS // 4] + failing[: LIVE_WORKERS // 2] + rotation
        return list(dict.fromkeys(candidates))[:LIVE_WORKERS]

    def _still_silent(self, rows: Sequence[host_rows.Row], asked: Collection[str]) -> list[str]:
        """Return the connected hosts that were not asked now, and have not even acknowledged an earlier check."""
        silent_since = self._coordinator.questions.health.silent
        cutoff = time.monotonic() - STILL_SILENT_S
        connected_silent = (
            row.name for row in rows if row.name in silent_since and row.state not in fleet.DISCONNECTED
        )
        return [name for name in connected_silent if name not in asked and silent_since[name] <= cutoff]

    def with_reconnected(
        self, result: ClusterHealth, rows: Sequence[host_rows.Row], answered: Collection[str]
    ) -> ClusterHealth:
        """Add a finding for the nodes of a small fleet that are connected now, but were not when the check began."""
        if not _is_small_fleet(rows):
            return result
        asked = set(answered)
        for problem in result.problems:
            if problem.reason in (findings.AGENT_TIMEOUT.id, findings.CHECK_PENDING.id):
                asked.update(problem.hosts)
        reconnected = [row.name for row in rows if row.state not in fleet.DISCONNECTED and row.name not in asked]
        names = tuple(name for name in reconnected if self._coordinator.records.require_host(name).stage == "node")
        if not names:
            return result
        message = f"could not check {format_names(names)}"
        detail = "kubefort-agent was disconnected when the check began"
        not_checked = findings.AGENT_TIMEOUT.report(message, detail, hosts=names)
        return replace(result, problems=(not_checked, *result.problems))


def _is_small_fleet(rows: Sequence[host_rows.Row]) -> bool:
    return sum([row.traits.role != CONTROL_PLANE for row in rows]) <= LIVE_WORKERS


def _is_unhealthy(rows: Sequence[host_rows.Row], answers: hosts.HealthAnswers, problems: Sequence[Finding]) -> bool:
    """Return whether the hosts alone show that the cluster is unhealthy, whatever the API says."""
    # A DNS failure does not count, because the API's result can make it a warning.
    if any(problem.severity == "error" and problem.reason not in cluster.DNS_REASONS for problem in problems):
        return True
    if any(_has_failed_component(answer) for answer in answers.answered.values()):
        return True
    return any(row.state not in _HEALTHY_STATES for row in rows if row.name not in answers.answered)


def _has_failed_component(answer: HostHealth) -> bool:
    return any(condition.failed for condition in answer.conditions)


def _is_only_busy(answer: HostHealth | None) -> bool:
    """Return whether a host is overloaded, but has no failed component. No answer counts as that too."""
    return answer is None or (answer.busy and not _has_failed_component(answer))


def _has_error(row: host_rows.Row) -> bool:
    """Return whether a host makes the cluster unhealthy, judged by its state and its own last check."""
    if row.state not in _HEALTHY_STATES:
        return True
    return any(check.severity == "error" for check in row.checks or ())


def _host_checks(
    rows: Sequence[host_rows.Row], answers: hosts.HealthAnswers, members: Collection[str]
) -> tuple[Mapping[str, Sequence[Check]], list[str]]:
    """Return the newest failed checks of each member, and the connected members that have no result yet."""
    failed = {}
    never_checked = []
    reported_as_late = {*answers.timed_out, *answers.checking}
    for row in rows:
        # A host that is still joining may lack kube-proxy, so its checks say nothing.
        if row.name not in members:
            continue
        answer = answers.answered.get(row.name)
        # This is empty if all checks have passed, and None if the agent has not run them yet.
        failed_checks = answer.checks if answer else row.checks
        if failed_checks:
            failed[row.name] = failed_checks
        elif failed_checks is None and row.state not in fleet.DISCONNECTED and row.name not in reported_as_late:
            never_checked.append(row.name)
    return failed, never_checked
