"""The phases that end `init` and `join`: wait until the add-ons run, DNS and Services respond, and pods work."""

from __future__ import annotations

import asyncio
import math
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
from kubefort_coordinator.features.addons.readiness import COREDNS
from kubefort_coordinator.features.health import cluster, hosts
from kubefort_coordinator.features.health.connectivity import check, reporting
from kubefort_coordinator.features.health.network import plugin_missing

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
    findings.ADDON_UNSCHEDULABLE.id: False,
    findings.LOCAL_DNS_FAILED.id: False,
    findings.HEALTH_UNKNOWN.id: True,
    findings.AGENT_TIMEOUT.id: True,
}
"""Reasons whose severity does not decide. Unschedulable pods may need a node that can only join after `init`, and
the operator installs a node-local DNS cache afterwards. What is unknown has not passed."""


@dataclass(frozen=True)
class WaitForAddons(Phase):
    """Check DNS and Services from each of `hosts`. With `joining`, ignore add-on pods that the one host does not need,
    so that a broken node does not prevent its replacement from joining.

    The timers start again whenever the operation is resumed.
    """

    hosts: tuple[str, ...] = ()
    joining: bool = False
    _seen: dict[str, tuple[float, float]] = field(default_factory=dict, compare=False)
    _passed: set[str] = field(default_factory=set, compare=False)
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
        states = await cluster.check_addons(coordinator, self.hosts[0] if self.joining else "")
        problems = [state.problem for state in states if state.problem]
        if wait := self._wait(coordinator, problems):
            return wait
        remaining = [name for name in self.hosts if name not in self._passed]
        if disconnected := [name for name in remaining if not coordinator.sessions.session(name).connections]:
            return Wait(f"the agent on {format_names(disconnected)} to connect", POLL_INTERVAL_S)
        asked_at = coordinator.monotonic()
        answers = await hosts.ask_and_wait(coordinator, remaining)
        # A long wait for an answer does not show that any problem was resolved meanwhile.
        delay = max(0.0, coordinator.monotonic() - asked_at - hosts.ANSWER_TIMEOUT_S)
        self._seen.update({reason: (first, last + delay) for reason, (first, last) in self._seen.items()})
        if len(answers.answered) + len(answers.timed_out) < len(remaining):
            return Wait("an agent to reconnect", POLL_INTERVAL_S)
        self._passed.update(name for name, answer in answers.answered.items() if not answer.checks)
        checks = {name: answer.checks for name, answer in answers.answered.items()}
        failed = await cluster.downgrade_dns_failures(coordinator, states, hosts.failed_checks(checks))
        if any(state.addon == COREDNS and state.ready == 0 and state.problem for state in states):
            # CoreDNS is unschedulable, which is reported already.
            failed = [each for each in failed if each.reason not in (findings.DNS_TIMEOUT.id, findings.DNS_FAILED.id)]
        failed += hosts.unchecked(coordinator, answers, hosts.SILENT_ERROR_S)
        return self._wait(coordinator, failed) or Done("\n".join(map(_describe, (*problems, *failed))))

    def _is_ignored(self, coordinator: Coordinator) -> bool:
        ignored = (check for name in self.hosts[:1] for check in coordinator.publisher.spec(name).ignored_checks)
        return ADDONS_CHECK.lower() in map(str.lower, ignored)

    def _wait(self, coordinator: Coordinator, problems: Sequence[Finding]) -> Wait | None:
        """Return None if only warnings remain and their time is up. Raises KubefortError for such an error."""
        now = coordinator.monotonic()
        waiting = []
        for problem in problems:
            fatal = _FATAL.get(problem.reason, problem.severity == "error")
            timeout = TIMEOUTS_S.get(problem.reason, ERROR_TIMEOUT_S if fatal else WARNING_TIMEOUT_S)
            first, last = self._seen.get(problem.reason, (now, now))
            first = first if now - last < RESOLVED_S else now
            self._seen[problem.reason] = first, now
            if now - first < timeout:
                waiting.append(problem)
            elif fatal:
                skip = f"to continue without this check, add --ignore-preflight-errors={ADDONS_CHECK} when you resume"
                raise KubefortError(_describe(problem), f"{problem.command}\n{skip}")
        return Wait(f"the cluster to be healthy: {_describe(waiting[0])}", POLL_INTERVAL_S) if waiting else None


@dataclass(frozen=True)
class CheckNetworkPlugin(WaitForAddons):
    """Say what to install if a node has no network plugin yet. Otherwise wait for the add-ons."""

    name: ClassVar[str] = health.PLUGIN_PHASE

    @property
    def title(self) -> str:
        return f"Check the network plugin and add-ons on {format_names(self.hosts)}"

    async def run(self, coordinator: Coordinator) -> Outcome:
        api = coordinator.kubernetes()
        if bare := [name for name in self.hosts if lacks_plugin(await api.get("Node", name))]:
            return Done(_describe(plugin_missing(bare)))
        return await super().run(coordinator)


@dataclass(frozen=True)
class WaitForPods(WaitForAddons):
    """Run the connectivity check on a sample of `hosts`. With `joining`, a fault of the whole cluster is a warning."""

    _found: list[Finding] = field(default_factory=list, compare=False)
    name: ClassVar[str] = "wait-for-pods"

    @property
    def title(self) -> str:
        return f"Check that pods work on {format_names(self.hosts)}"

    async def run(self, coordinator: Coordinator) -> Outcome:
        if self._is_ignored(coordinator):
            return DONE
        if self._seen:  # every change of the cluster runs a phase again
            await asyncio.sleep(RETRY_S)
        results = await check.run(coordinator, self.hosts, check.OPERATION)
        found = self._found  # a check that could not run clears nothing
        if checked := {name: results[name] for name in self.hosts if name in results}:
            found[:] = reporting.problems(checked, -math.inf)
        elif not found:
            return Done(f"pods were not checked on {format_names(self.hosts)}; run `kfctl doctor`")
        self._seen.update({reason: (first, coordinator.monotonic()) for reason, (first, _) in self._seen.items()})
        has_cache = dns_servers(coordinator.records.require_cluster().cluster)[1]  # the operator installs it later
        tolerated = [findings.POD_NOT_CREATED.id] * self.joining + [findings.POD_DNS_FAILED.id] * bool(has_cache)
        tolerated.append(
            findings.KUBELET_UNREACHABLE.id
        )  # pods work, and its certificate may await the operator's approval
        wait = self._wait(coordinator, [each for each in found if each.reason not in tolerated])
        return wait or Done("\n".join(map(_describe, found)))


def final_check(settings: Cluster | None, hosts: tuple[str, ...], *, joining: bool = False) -> Phase:
    """Return the phase that waits for the add-ons on new hosts."""
    external = settings is not None and settings.pod_network == "external"
    return (CheckNetworkPlugin if external else WaitForAddons)(hosts=hosts, joining=joining)


def _describe(problem: Finding) -> str:
    return f"[{problem.reason}] {problem.message}" + (f" ({problem.detail})" if problem.detail else "")
