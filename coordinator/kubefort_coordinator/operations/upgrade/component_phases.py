"""Phases that upgrade one component alone."""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import ClassVar

from kubefort.errors import KubefortError
from kubefort.model.operation import DrainSettings
from kubefort.model.reasons import PACKAGE_INSTALL_FAILED

from kubefort_coordinator.cluster import cordon, health_gates, host_health
from kubefort_coordinator.cluster.host_health import steady
from kubefort_coordinator.context import Coordinator
from kubefort_coordinator.desired import version_overrides
from kubefort_coordinator.desired.render import running_version
from kubefort_coordinator.engine.phase import DONE, Outcome, Phase, together
from kubefort_coordinator.state.records import Before, HostRecord
from kubefort_coordinator.util.text import listed


@dataclass(frozen=True)
class UpgradeComponent(Phase):
    """On all of `hosts` at once; drained before, but for etcd. `asked` is what its restart is known by."""

    hosts: tuple[str, ...] = ()
    component: str = ""
    version: str = ""
    asked: str = ""
    settings: DrainSettings = field(default_factory=DrainSettings)
    name: ClassVar[str] = "upgrade-component"
    deadline: ClassVar[float] = 86400.0

    @property
    def title(self) -> str:
        if self.component == "etcd":
            return f"Upgrade etcd on {listed(self.hosts)}"
        return f"Drain {listed(self.hosts)} and upgrade {self.component} to {self.version}"

    async def run(self, coordinator: Coordinator) -> Outcome:
        return await together(self._one(coordinator, name) for name in self.hosts)

    async def _one(self, coordinator: Coordinator, name: str) -> str:
        host = coordinator.records.need_host(name)
        told = host.restarts.get(self.component) == self.asked or host.borrowed.get(self.component) == self.version
        if not told:
            if wait := await self._prepare(coordinator, host):
                return wait
            borrowed = {self.component: self.version} if self.component in version_overrides.PARTS else {}
            restarts = {**host.restarts, self.component: self.asked}
            coordinator.publisher.update_host(
                name, borrowed={**host.borrowed, **borrowed}, restarts=restarts, containerd=""
            )
        if wait := await steady(coordinator, name, running_version(coordinator.records.need_cluster(), host)):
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
            wait = await cordon.empty(coordinator, host.name, self.settings)
            # etcd runs on meanwhile, and hands no leadership over: that may cost a write.
            if not wait and host.etcd is not None:
                wait = await health_gates.etcd(coordinator, Before())
            if wait or self.component != "containerd":
                return wait
        coordinator.publisher.update_host(host.name, containerd=self.version)
        wait = host_health.not_converged(coordinator, host.name)
        status = coordinator.observer.sight(host.name).status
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
        borrowed = {**coordinator.records.need_cluster().borrowed, self.component: self.version}
        with coordinator.publisher.transaction():
            coordinator.publisher.update_cluster(borrowed=borrowed)
            for host in coordinator.records.hosts():
                if not host.joined:  # its join waits for this operation
                    coordinator.publisher.update_host(host.name, borrowed=borrowed)
        return DONE
