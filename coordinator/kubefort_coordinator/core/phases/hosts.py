"""Phases that wait for, check and prepare hosts. They handle hosts concurrently, because these share nothing yet."""

from __future__ import annotations

from dataclasses import dataclass
from typing import ClassVar

from kubefort import findings
from kubefort.errors import KubefortError
from kubefort.model.settings.cluster import CONTROL_PLANE
from kubefort.model.text import format_names

from kubefort_coordinator.core.checks import health_gates, host_health, pod_subnets, preflight, unchecked
from kubefort_coordinator.core.context import Coordinator
from kubefort_coordinator.core.desired.render import reaches
from kubefort_coordinator.core.engine.phase import DONE, Done, Outcome, Phase, Wait, wait_for_all


@dataclass(frozen=True)
class WaitForHosts(Phase):
    """Wait until every expected host has enrolled."""

    hosts: tuple[str, ...] = ()
    name: ClassVar[str] = "wait-for-hosts"
    deadline: ClassVar[float] = 3600.0

    @property
    def title(self) -> str:
        return f"Wait for {len(self.hosts)} host{'' if len(self.hosts) == 1 else 's'} to join"

    async def run(self, coordinator: Coordinator) -> Outcome:
        missing = [name for name in self.hosts if coordinator.records.host(name) is None]
        return Wait(f"{format_names(missing, 20)} to join (run `kfctl join` on each host)") if missing else DONE


@dataclass(frozen=True)
class Preflight(Phase):
    """Collect the preflight checks of all hosts into one report, before any host is changed."""

    hosts: tuple[str, ...] = ()
    name: ClassVar[str] = "preflight"
    deadline: ClassVar[float] = 300.0

    @property
    def title(self) -> str:
        return f"Run preflight checks on {_names(self.hosts)}"

    async def run(self, coordinator: Coordinator) -> Outcome:
        unchanged = [name for name in self.hosts if not reaches(coordinator.records.require_host(name), "prepared")]
        checks = {name: preflight.checks(coordinator, name) for name in unchanged}
        waits = [f"{name} to report its preflight checks" for name, results in checks.items() if results is None]
        if waits:
            return wait_for_all(waits)
        found = [(name, check) for name, results in checks.items() for check in results or ()]
        if unchanged:
            cluster = coordinator.records.require_cluster().cluster
            enrolled = len(coordinator.records.hosts())
            found += ((unchanged[-1], check) for check in pod_subnets.checks(cluster, enrolled))
        done = _require_no_errors(found)
        for name, check in found:
            coordinator.events.record(name, "PreflightWarning", findings.describe(check, name), warning=True)
        return done


@dataclass(frozen=True)
class PreflightMembers(Phase):
    """Run preflight checks on existing nodes for an upgrade to `version`."""

    version: str = ""
    ignored: tuple[str, ...] = ()
    name: ClassVar[str] = "preflight"
    deadline: ClassVar[float] = 300.0

    @property
    def title(self) -> str:
        return f"Run preflight checks for {self.version} on all hosts"

    async def run(self, coordinator: Coordinator) -> Outcome:
        hosts = health_gates.participants(coordinator)  # a skipped host that reconnects cannot fail the upgrade
        offline = unchecked.offline_workers(coordinator, hosts)
        waits = [
            host_health.health_blocker(coordinator, host.name)
            for host in hosts
            if host.role == CONTROL_PLANE
            or not (coordinator.sessions.session(host.name).connections or host.name in offline)
        ]
        if any(waits):  # right after a coordinator restart, no agent is connected to run the checks
            return wait_for_all(waits)
        found = await preflight.of_members(coordinator, self.version, self.ignored, hosts)
        found += ((name, preflight.UNANSWERED) for name in sorted(offline))
        done = _require_no_errors(found)
        unchecked.defer(coordinator, (name for name, check in found if check == preflight.UNANSWERED))
        return done


def _require_no_errors(found: list[preflight.Found]) -> Done:
    """Return Done with the warnings. Raises KubefortError if any check found an error."""
    if any(check.severity == "error" for _, check in found):
        raise KubefortError(
            f"preflight found {preflight.report(found)}",
            "fix the errors or skip them with --ignore-preflight-errors=NAME,..., then re-run the command",
        )
    return Done(warnings=preflight.report(found))


@dataclass(frozen=True)
class PrepareHosts(Phase):
    """Set up swap, kernel modules, sysctls, the container runtime, binaries and images on all hosts concurrently.

    The phase waits only for the hosts in `needed`, or for all hosts if that is empty.
    """

    hosts: tuple[str, ...] = ()
    needed: tuple[str, ...] = ()
    name: ClassVar[str] = "prepare-hosts"
    deadline: ClassVar[float] = 1800.0

    @property
    def title(self) -> str:
        first = f", starting with {_names(self.needed)}" if self.needed and self.needed != self.hosts else ""
        return f"Prepare {_names(self.hosts)}{first}"

    async def run(self, coordinator: Coordinator) -> Outcome:
        version = coordinator.records.require_cluster().cluster.kubernetes_version
        coordinator.bundles.get(version)
        with coordinator.publisher.transaction():
            for name in self.hosts:
                coordinator.publisher.advance_stage(name, "prepared")
        return wait_for_all([host_health.not_converged(coordinator, name) for name in self.needed or self.hosts])


def _names(hosts: tuple[str, ...]) -> str:
    return ", ".join(hosts) if len(hosts) <= 3 else f"{len(hosts)} hosts"
