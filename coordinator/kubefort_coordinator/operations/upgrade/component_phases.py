"""Phases that upgrade one component alone."""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import ClassVar

from kubefort.errors import KubefortError
from kubefort.model.operation import DrainSettings
from kubefort.model.reasons import PACKAGE_INSTALL_FAILED

from kubefort_coordinator.cluster import cordon, health_gates, host_health
from kubefort_coordinator.cluster.host_health import stable
from kubefort_coordinator.context import Coordinator
from kubefort_coordinator.desired import version_overrides
from kubefort_coordinator.desired.render import running_version
from kubefort_coordinator.engine.phase import DONE, Outcome, Phase, wait_concurrently
from kubefort_coordinator.state.records import HealthBaseline, HostRecord
from kubefort_coordinator.util.text import format_names


@dataclass(frozen=True)
class UpgradeComponent(Phase):
    """On all of `hosts` at once; drained before, but for etcd. `asked` is what its restart is known by."""

    hosts: tuple[str, ...] = ()
    component: str = ""
    version: str = ""
    requested_at: str = ""
    settings: DrainSettings = field(default_factory=DrainSettings)
    name: ClassVar[str] = "upgrade-component"
    deadline: ClassVar[float] = 86400.0

    @property
    def title(self) -> str:
        if self.component == "etcd":
            return f"Upgrade etcd on {format_names(self.hosts)}"
        return f"Drain {format_names(self.hosts)} and upgrade {self.component} to {self.version}"

    async def run(self, coordinator: Coordinator) -> Outcome:
        return await wait_concurrently(self._one(coordinator, name) for name in self.hosts)

    async def _one(self, coordinator: Coordinator, name: str) -> str:
        host = coordinator.records.require_host(name)
        told = (
            host.restarts.get(self.component) == self.requested_at or host.overrides.get(self.component) == self.version
        )
        if not told:
            if wait := await self._prepare(coordinator, host):
                return wait
            overrides = {self.component: self.version} if self.component in version_overrides.PARTS else {}
            restarts = {**host.restarts, self.component: self.requested_at}
            coordinator.publisher.update_host(
                name, overrides={**host.overrides, **overrides}, restarts=restarts, containerd=""
            )
        if wait := await stable(coordinator, name, running_version(coordinator.records.require_cluster(), host)):
            return wait
        await cordon.release(coordinator, name)
        return ""

    async def _prepare(self, coordinator: Coordinator, host: HostRecord) -> str:
        """What is waited for before the component may start anew."""
        coordinator.hosts.require_unpaused(host.name)
        if self.component == "etcd":
            return await host_health.may_stop(coordinator, host.name, "etcd")
        if not host.containerd:
            await cordon.hold(coordinator, host.name)
            wait = await cordon.evict_pods(coordinator, host.name, self.settings)
            # etcd runs on meanwhile, and hands no leadership over: that may cost a write.
            if not wait and host.etcd is not None:
                wait = await health_gates.etcd(coordinator, HealthBaseline())
            if wait or self.component != "containerd":
                return wait
        coordinator.publisher.update_host(host.name, containerd=self.version)
        wait = host_health.not_converged(coordinator, host.name)
        status = coordinator.sessions.session(host.name).status
        failures = status.pending_with(PACKAGE_INSTALL_FAILED) if status else ()
        if failures and status and status.observed_generation == coordinator.publisher.spec(host.name).generation:
            hint = (
                "`apt-cache madison containerd` or `dnf list --showduplicates 'containerd*'` there lists the versions"
            )
            raise KubefortError(f"{host.name}: {failures[0].message}", hint)
        return wait


@dataclass(frozen=True)
class RecordComponent(Phase):
    """Hosts that join from now on borrow it, too."""

    component: str = ""
    version: str = ""
    name: ClassVar[str] = "record-component"

    @property
    def title(self) -> str:
        return f"Record that {self.component} is that of {self.version}"

    async def run(self, coordinator: Coordinator) -> Outcome:
        overrides = {**coordinator.records.require_cluster().overrides, self.component: self.version}
        with coordinator.publisher.transaction():
            coordinator.publisher.update_cluster(overrides=overrides)
            for host in coordinator.records.hosts():
                if not host.joined:  # its join waits for this operation
                    coordinator.publisher.update_host(host.name, overrides=overrides)
        return DONE
