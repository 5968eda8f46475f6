"""Phases that wait for hosts, check them and prepare them: many at once, because nothing is shared yet."""

from __future__ import annotations

from dataclasses import dataclass
from typing import ClassVar

from kubefort.errors import KubefortError

from kubefort_coordinator.cluster import health_gates, host_health, preflight
from kubefort_coordinator.context import Coordinator
from kubefort_coordinator.desired.render import reaches
from kubefort_coordinator.engine.phase import DONE, Done, Outcome, Phase, Wait, wait_for_all


@dataclass(frozen=True)
class WaitForHosts(Phase):
    """Until every expected host has enrolled."""

    hosts: tuple[str, ...] = ()
    name: ClassVar[str] = "wait-for-hosts"
    deadline: ClassVar[float] = 3600.0

    @property
    def title(self) -> str:
        return f"Wait for {len(self.hosts)} host(s) to join"

    async def run(self, coordinator: Coordinator) -> Outcome:
        missing = [name for name in self.hosts if coordinator.records.host(name) is None]
        return Wait(f"{', '.join(missing)} to join: run `kfctl join` there") if missing else DONE


@dataclass(frozen=True)
class Preflight(Phase):
    """Every host's checks in one report, before anything is changed anywhere."""

    hosts: tuple[str, ...] = ()
    name: ClassVar[str] = "preflight"
    deadline: ClassVar[float] = 300.0

    @property
    def title(self) -> str:
        return f"Check {_names(self.hosts)}"

    async def run(self, coordinator: Coordinator) -> Outcome:
        unchanged = [name for name in self.hosts if not reaches(coordinator.records.require_host(name), "prepared")]
        checks = {name: preflight.checks(coordinator, name) for name in unchanged}
        waits = [f"{name} to report its checks" for name, some in checks.items() if some is None]
        if waits:
            return wait_for_all(waits)
        found = [(name, check) for name, some in checks.items() for check in some or ()]
        done = _judged(found)
        for name, check in found:
            coordinator.events.record(name, "PreflightWarning", preflight.describe(check), warning=True)
        return done


@dataclass(frozen=True)
class PreflightMembers(Phase):
    """The same of hosts that are nodes already, for the version that they shall get."""

    version: str = ""
    ignored: tuple[str, ...] = ()
    name: ClassVar[str] = "preflight"
    deadline: ClassVar[float] = 300.0

    @property
    def title(self) -> str:
        return f"Check every host for {self.version}"

    async def run(self, coordinator: Coordinator) -> Outcome:
        waits = [host_health.healthy(coordinator, host.name) for host in health_gates.participants(coordinator)]
        if any(waits):  # after a restart of the coordinator nobody is there to be asked
            return wait_for_all(waits)
        return _judged(await preflight.of_members(coordinator, self.version, self.ignored))


def _judged(found: list[preflight.Found]) -> Done:
    """Raises KubefortError where there are errors among them."""
    if any(check.severity == "error" for _, check in found):
        raise KubefortError(
            f"preflight found {preflight.report(found)}",
            "mend the errors, or ignore them with --ignore-preflight-errors=NAME,...; then run the command again",
        )
    return Done(warnings=preflight.report(found))


@dataclass(frozen=True)
class PrepareHosts(Phase):
    """Swap, modules, sysctls, runtime, binaries and images on all hosts at once; done when `needed` (all) are."""

    hosts: tuple[str, ...] = ()
    needed: tuple[str, ...] = ()
    name: ClassVar[str] = "prepare-hosts"
    deadline: ClassVar[float] = 1800.0

    @property
    def title(self) -> str:
        return f"Prepare {_names(self.hosts)}" + (f", first {_names(self.needed)}" if self.needed else "")

    async def run(self, coordinator: Coordinator) -> Outcome:
        version = coordinator.records.require_cluster().cluster.kubernetes_version
        coordinator.bundles.get(version)
        with coordinator.publisher.transaction():
            for name in self.hosts:
                coordinator.publisher.advance_stage(name, "prepared")
        return wait_for_all([host_health.not_converged(coordinator, name) for name in self.needed or self.hosts])


def _names(hosts: tuple[str, ...]) -> str:
    return ", ".join(hosts) if len(hosts) <= 3 else f"{len(hosts)} hosts"
