"""Phases that wait for, check and prepare hosts. They handle hosts concurrently, because these share nothing yet."""

from dataclasses import dataclass
from typing import ClassVar

from kubefort import findings
from kubefort.errors import KubefortError
from kubefort.model.operations.phases import PREFLIGHT, WAIT_FOR_HOSTS
from kubefort.model.settings.cluster import CONTROL_PLANE
from kubefort.model.text import format_names

from kubefort_coordinator.core.context import Coordinator
from kubefort_coordinator.core.desired.render import reaches
from kubefort_coordinator.core.engine.phase import DONE, Done, Outcome, Phase, Wait, wait_for_all
from kubefort_coordinator.lifecycle.hosts import host_health, pod_subnets, preflight
from kubefort_coordinator.lifecycle.rollout import health_gates, unchecked


@dataclass(frozen=True)
class WaitForHosts(Phase):
    """Wait until every expected host has enrolled."""

    hosts: tuple[str, ...] = ()
    name: ClassVar[str] = WAIT_FOR_HOSTS
    deadline: ClassVar[float] = 3600.0

    @property
    def title(self) -> str:
        noun = "host" if len(self.hosts) == 1 else "hosts"
        return f"Wait for {len(self.hosts)} {noun} to join"

    async def run(self, coordinator: Coordinator) -> Outcome:
        missing = [name for name in self.hosts if coordinator.records.host(name) is None]
        return Wait(f"{format_names(missing, 20)} to join (run `kfctl join` on each host)") if missing else DONE


@dataclass(frozen=True)
class Preflight(Phase):
    """Collect the preflight checks of all hosts into one report, before any host is changed."""

    hosts: tuple[str, ...] = ()
    name: ClassVar[str] = PREFLIGHT
    deadline: ClassVar[float] = 300.0

    @property
    def title(self) -> str:
        return f"Run preflight checks on {_names_or_count(self.hosts)}"

    async def run(self, coordinator: Coordinator) -> Outcome:
        unprepared_hosts = [
            name for name in self.hosts if not reaches(coordinator.records.require_host(name), "prepared")
        ]
        waits: list[str] = []
        host_checks: list[preflight.HostCheck] = []
        for name in unprepared_hosts:
            checks = preflight.checks(coordinator, name)
            if checks is None:
                waits.append(f"{name} to report its preflight checks")
            else:
                host_checks += [preflight.HostCheck(name, check) for check in checks]
        if waits:
            return wait_for_all(waits)

        if unprepared_hosts:
            # These checks are about the whole cluster. The report lists them for the last host.
            cluster = coordinator.records.require_cluster().cluster
            host_count = len(coordinator.records.hosts())
            host_checks += [
                preflight.HostCheck(unprepared_hosts[-1], check) for check in pod_subnets.checks(cluster, host_count)
            ]
        _require_no_errors(host_checks)
        for name, check in host_checks:
            coordinator.events.record(name, "PreflightWarning", findings.describe(check, name), warning=True)
        return Done(warnings=preflight.report(host_checks))


@dataclass(frozen=True)
class PreflightMembers(Phase):
    """Run preflight checks on existing nodes for an upgrade to `version`."""

    version: str = ""
    ignored: tuple[str, ...] = ()
    name: ClassVar[str] = PREFLIGHT
    deadline: ClassVar[float] = 300.0

    @property
    def title(self) -> str:
        return f"Run preflight checks for {self.version} on all hosts"

    async def run(self, coordinator: Coordinator) -> Outcome:
        hosts = health_gates.participants(coordinator)  # a skipped host that reconnects cannot fail the upgrade
        offline = unchecked.offline_workers(coordinator, hosts)

        # Right after a coordinator restart, no agent is connected to run the checks.
        waits: list[str | None] = []
        for host in hosts:
            may_reconnect = not coordinator.sessions.session(host.name).connections and host.name not in offline
            if host.role == CONTROL_PLANE or may_reconnect:
                waits.append(host_health.health_blocker(coordinator, host.name))
        if any(waits):
            return wait_for_all(waits)

        host_checks = await preflight.of_members(coordinator, self.version, self.ignored, hosts)
        host_checks += [preflight.HostCheck(name, preflight.UNANSWERED) for name in sorted(offline)]
        _require_no_errors(host_checks)
        unanswered = [name for name, check in host_checks if check == preflight.UNANSWERED]
        unchecked.defer(coordinator, unanswered)  # these workers are checked when their own turn comes
        return Done(warnings=preflight.report(host_checks))


def _require_no_errors(host_checks: list[preflight.HostCheck]) -> None:
    """Raise KubefortError if any check found an error."""
    if any(check.severity == "error" for _, check in host_checks):
        raise KubefortError(
            f"preflight found {preflight.report(host_checks)}",
            "fix the errors or skip them with --ignore-preflight-errors=NAME,..., then re-run the command",
        )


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
        title = f"Prepare {_names_or_count(self.hosts)}"
        if self.needed and self.needed != self.hosts:
            title += f", starting with {_names_or_count(self.needed)}"
        return title

    async def run(self, coordinator: Coordinator) -> Outcome:
        version = coordinator.records.require_cluster().cluster.kubernetes_version
        coordinator.bundles.get(version)  # raises if the bundle is missing
        with coordinator.publisher.transaction():
            for name in self.hosts:
                coordinator.publisher.advance_stage(name, "prepared")
        awaited_hosts = self.needed or self.hosts
        return wait_for_all([host_health.not_converged(coordinator, name) for name in awaited_hosts])


def _names_or_count(hosts: tuple[str, ...]) -> str:
    return ", ".join(hosts) if len(hosts) <= 3 else f"{len(hosts)} hosts"
