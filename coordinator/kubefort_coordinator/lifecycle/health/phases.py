"""The phases that end `init` and `join`: wait until the add-ons run, DNS and Services respond, and pods work."""

import asyncio
from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import ClassVar

from kubefort import findings
from kubefort.errors import KubefortError
from kubefort.kubeadm.kubelet import dns_servers
from kubefort.kubeadm.proxy import proxy_mode
from kubefort.model.reports import health
from kubefort.model.reports.health import ADDONS_CHECK, Finding
from kubefort.model.settings.cluster import Cluster
from kubefort.model.text import format_names

from kubefort_coordinator.core.clients.kubernetes.client import lacks_plugin
from kubefort_coordinator.core.context import Coordinator
from kubefort_coordinator.core.engine.phase import DONE, Done, Outcome, Phase, Wait
from kubefort_coordinator.lifecycle.addons.readiness import COREDNS, AddonState
from kubefort_coordinator.lifecycle.health import cluster, hosts
from kubefort_coordinator.lifecycle.health.connectivity import check, reporting
from kubefort_coordinator.lifecycle.health.hosts import HealthAnswers
from kubefort_coordinator.lifecycle.health.network import plugin_missing

POLL_INTERVAL_S = 0.5
RETRY_S = 3.0

TIMEOUTS_S = {
    # Long enough for two more restarts of a container that failed only because it started too early.
    findings.ADDON_CRASH_LOOP.id: 40.0,
    findings.ADDON_CANNOT_START.id: 90.0,
    findings.ADDON_MISSING.id: 0.0,
    # The scheduler needs a moment to notice that a node has become Ready.
    findings.ADDON_UNSCHEDULABLE.id: 20.0,
    # Pods may be pulling images.
    findings.ADDON_NOT_READY.id: 300.0,
    # The enforcer is Ready before it has read the API.
    findings.POLICY_ENFORCER_DOWN.id: 120.0,
    findings.NO_SERVICE_ROUTE.id: 0.0,
    findings.CONNECTIVITY_NOT_CHECKED.id: 0.0,
}
"""Reason → seconds after which the phase stops waiting: it fails for an error, and continues for a warning."""
ERROR_TIMEOUT_S = 120.0
WARNING_TIMEOUT_S = 20.0
"""For all other reasons."""
RESOLVED_S = 30.0
"""A reason that was not seen for this long gets a new timer. Shorter gaps occur while a pod is crash-looping."""

_FATAL = {
    findings.ADDON_NOT_READY.id: True,
    findings.POLICY_ENFORCER_DOWN.id: True,
    findings.ADDON_UNSCHEDULABLE.id: False,
    findings.LOCAL_DNS_FAILED.id: False,
    findings.HEALTH_UNKNOWN.id: True,
    findings.AGENT_TIMEOUT.id: True,
}
"""Reasons whose severity does not decide. Unschedulable pods may need a node that can only join after `init`, and
the operator installs a node-local DNS cache afterwards. What is unknown has not passed."""


@dataclass
class _ProblemTimer:
    """When a problem was first and last seen, in monotonic seconds."""

    first_seen: float
    last_seen: float


@dataclass(frozen=True)
class WaitForAddons(Phase):
    """Wait until the essential add-ons run, and DNS and Services respond on each of `hosts`.

    With `joining`, there is one host, and add-on pods that it does not need are ignored. Otherwise a broken node would
    keep its replacement from joining.

    Each kind of problem has a timer, which decides how long it is waited for. A resumed operation has new timers.
    """

    hosts: tuple[str, ...] = ()
    joining: bool = False
    _timers: dict[str, _ProblemTimer] = field(default_factory=dict, compare=False)
    _passed_hosts: set[str] = field(default_factory=set, compare=False)
    name: ClassVar[str] = "wait-for-addons"
    deadline: ClassVar[float] = 600.0

    @property
    def title(self) -> str:
        return f"Wait for add-ons, cluster DNS and Services on {format_names(self.hosts)}"

    async def run(self, coordinator: Coordinator) -> Outcome:
        if self._is_ignored(coordinator):
            return Done("add-ons, cluster DNS and Services were not checked; run `kfctl doctor`")
        settings = coordinator.records.require_cluster().cluster
        if proxy_mode(settings) == "none" and settings.pod_network == "routed":
            return Done("Services and cluster DNS will work after you install a replacement for kube-proxy")

        addon_states = await cluster.check_addons(coordinator, self.hosts[0] if self.joining else None)
        addon_problems = [state.problem for state in addon_states if state.problem]
        if wait := self._wait_or_fail(coordinator, addon_problems):
            return wait

        answers = await self._ask_remaining_hosts(coordinator)
        if isinstance(answers, Wait):
            return answers
        host_problems = await _problems_of_hosts(coordinator, answers, addon_states)
        if wait := self._wait_or_fail(coordinator, host_problems):
            return wait
        # Whatever is left is a warning that has been waited for long enough.
        return Done("\n".join(_describe(problem) for problem in (*addon_problems, *host_problems)))

    async def _ask_remaining_hosts(self, coordinator: Coordinator) -> HealthAnswers | Wait:
        """Ask the hosts that have not passed yet to check themselves. Return a Wait if an agent is not connected.

        A host that reports no failed check is added to `_passed_hosts`, and is not asked again.
        """
        remaining = [name for name in self.hosts if name not in self._passed_hosts]
        if disconnected := [name for name in remaining if not coordinator.sessions.session(name).connections]:
            return Wait(f"the agent on {format_names(disconnected)} to connect", POLL_INTERVAL_S)

        asked_at = coordinator.monotonic()
        answers = await hosts.ask_and_wait(coordinator, remaining)
        # A long wait for an answer does not show that a problem was resolved, so it must not count towards RESOLVED_S.
        excess_wait_s = max(0.0, coordinator.monotonic() - asked_at - hosts.ANSWER_TIMEOUT_S)
        for timer in self._timers.values():
            timer.last_seen += excess_wait_s

        # A host that has disconnected meanwhile is in neither group.
        if len(answers.answered) + len(answers.timed_out) < len(remaining):
            return Wait("an agent to reconnect", POLL_INTERVAL_S)
        for name, answer in answers.answered.items():
            has_failed_checks = bool(answer.checks)
            if not has_failed_checks:
                self._passed_hosts.add(name)
        return answers

    def _is_ignored(self, coordinator: Coordinator) -> bool:
        """Return whether the operator has named this check in --ignore-preflight-errors for the first host."""
        if not self.hosts:
            return False
        ignored = coordinator.publisher.spec(self.hosts[0]).ignored_checks
        return any(name.lower() == ADDONS_CHECK.lower() for name in ignored)

    def _wait_or_fail(self, coordinator: Coordinator, problems: Sequence[Finding]) -> Wait | None:
        """Return a Wait while any of the problems is within its timeout, and otherwise None.

        Raises KubefortError for a fatal problem that has outlasted its timeout.
        """
        now = coordinator.monotonic()
        awaited = []
        for problem in problems:
            is_fatal = _FATAL.get(problem.reason, problem.severity == "error")
            timeout_s = TIMEOUTS_S.get(problem.reason, ERROR_TIMEOUT_S if is_fatal else WARNING_TIMEOUT_S)
            timer = self._record_sighting(problem.reason, now)
            if now - timer.first_seen < timeout_s:
                awaited.append(problem)
            elif is_fatal:
                skip = f"to continue without this check, add --ignore-preflight-errors={ADDONS_CHECK} when you resume"
                raise KubefortError(_describe(problem), f"{problem.command}\n{skip}")
        if not awaited:
            return None
        return Wait(f"the cluster to be healthy: {_describe(awaited[0])}", POLL_INTERVAL_S)

    def _record_sighting(self, reason: str, now: float) -> _ProblemTimer:
        """Update the timer of a problem that is present now. It starts again if the problem was gone for RESOLVED_S."""
        timer = self._timers.get(reason)
        if timer is None or now - timer.last_seen >= RESOLVED_S:
            timer = _ProblemTimer(first_seen=now, last_seen=now)
            self._timers[reason] = timer
        timer.last_seen = now
        return timer


async def _problems_of_hosts(
    coordinator: Coordinator, answers: HealthAnswers, addon_states: Sequence[AddonState]
) -> list[Finding]:
    """Return the findings for the checks that failed on the hosts, and for the hosts that did not answer."""
    failed_checks = {name: answer.checks for name, answer in answers.answered.items()}
    problems = await cluster.downgrade_dns_failures(coordinator, addon_states, hosts.failed_checks(failed_checks))
    # DNS cannot work without a pod of CoreDNS, whose own finding already says that it is unschedulable.
    is_coredns_down = any(state.addon == COREDNS and state.ready == 0 and state.problem for state in addon_states)
    if is_coredns_down:
        problems = [problem for problem in problems if problem.reason not in cluster.DNS_REASONS]
    return problems + hosts.unchecked(coordinator, answers, hosts.SILENT_ERROR_S)


@dataclass(frozen=True)
class CheckNetworkPlugin(WaitForAddons):
    """Say what to install if a node has no network plugin yet. Otherwise wait for the add-ons."""

    name: ClassVar[str] = health.PLUGIN_PHASE

    @property
    def title(self) -> str:
        return f"Check the network plugin and add-ons on {format_names(self.hosts)}"

    async def run(self, coordinator: Coordinator) -> Outcome:
        api = coordinator.kubernetes()
        if without_plugin := [name for name in self.hosts if lacks_plugin(await api.get("Node", name))]:
            return Done(_describe(plugin_missing(without_plugin)))
        return await super().run(coordinator)


@dataclass(frozen=True)
class WaitForPods(WaitForAddons):
    """Run the connectivity check on a sample of `hosts`. With `joining`, a fault of the whole cluster is a warning."""

    _problems: list[Finding] = field(default_factory=list, compare=False)
    name: ClassVar[str] = "wait-for-pods"

    @property
    def title(self) -> str:
        return f"Check that pods work on {format_names(self.hosts)}"

    async def run(self, coordinator: Coordinator) -> Outcome:
        if self._is_ignored(coordinator):
            return DONE
        # Every change of the cluster runs a phase again, so pause before repeating a check that found a problem.
        has_seen_problems = bool(self._timers)
        if has_seen_problems:
            await asyncio.sleep(RETRY_S)
        results = await check.run(coordinator, self.hosts, check.OPERATION)
        checked = {name: results[name] for name in self.hosts if name in results}
        # A check that could not run leaves the previous problems in place.
        if checked:
            self._problems.clear()
            self._problems.extend(reporting.problems(checked, now=None))
        elif not self._problems:
            return Done(f"pods were not checked on {format_names(self.hosts)}; run `kfctl doctor`")

        # A check can take longer than RESOLVED_S, which must not restart the timers.
        for timer in self._timers.values():
            timer.last_seen = coordinator.monotonic()
        tolerated = self._tolerated_reasons(coordinator)
        blocking = [problem for problem in self._problems if problem.reason not in tolerated]
        if wait := self._wait_or_fail(coordinator, blocking):
            return wait
        return Done("\n".join(map(_describe, self._problems)))

    def _tolerated_reasons(self, coordinator: Coordinator) -> set[str]:
        """Return the reasons that are reported, but neither delay nor fail the phase."""
        # Pods work without this, and the kubelet's certificate may await the operator's approval.
        tolerated = {findings.KUBELET_UNREACHABLE.id}
        # This is a fault of the whole cluster, not of the new host.
        if self.joining:
            tolerated.add(findings.POD_NOT_CREATED.id)
        # The operator installs a node-local DNS cache only afterwards.
        _, node_cache = dns_servers(coordinator.records.require_cluster().cluster)
        if node_cache:
            tolerated.add(findings.POD_DNS_FAILED.id)
        return tolerated


def final_check(settings: Cluster | None, hosts: tuple[str, ...], *, joining: bool = False) -> Phase:
    """Return the phase that waits for the add-ons on new hosts."""
    if settings is not None and settings.pod_network == "external":
        return CheckNetworkPlugin(hosts=hosts, joining=joining)
    return WaitForAddons(hosts=hosts, joining=joining)


def _describe(problem: Finding) -> str:
    return f"[{problem.reason}] {problem.message}" + (f" ({problem.detail})" if problem.detail else "")
