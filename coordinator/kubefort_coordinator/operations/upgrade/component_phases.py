"""Phases that upgrade a single component."""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import ClassVar

from kubefort.errors import KubefortError
from kubefort.model.operation import DrainSettings
from kubefort.model.reasons import PACKAGE_INSTALL_FAILED

from kubefort_coordinator.cluster import cordon, runtimes
from kubefort_coordinator.cluster.health import health_gates, host_health
from kubefort_coordinator.cluster.health.host_health import stable
from kubefort_coordinator.context import Coordinator
from kubefort_coordinator.desired import version_overrides
from kubefort_coordinator.desired.render import running_version
from kubefort_coordinator.engine.phase import DONE, Outcome, Phase
from kubefort_coordinator.phases.change import ChangeHosts
from kubefort_coordinator.state.records import HealthBaseline, HostRecord
from kubefort_coordinator.state.records.changes import HostChanges
from kubefort_coordinator.util.text import format_names


def is_override(component: str, version: str) -> bool:
    """Return whether the component comes from the bundle `version`, and not from a package of that version."""
    return component != "containerd" or runtimes.is_bundle_version(version)


@dataclass(frozen=True)
class UpgradeComponent(ChangeHosts):
    """Upgrade the component on all `hosts` at once. Drain first, except for etcd. `requested_at` names the restart."""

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

    @property
    def change_id(self) -> str:
        return f"upgrade {self.component} {self.version}"

    @property
    def stops_etcd(self) -> bool:
        return self.component == "etcd"

    def changes(self, coordinator: Coordinator, host: HostRecord) -> HostChanges:
        if host.restarts.get(self.component) == self.requested_at or host.overrides.get(self.component) == self.version:
            return {}
        overrides = {self.component: self.version} if is_override(self.component, self.version) else {}
        if self._is_unaffected(coordinator, host.name):
            return {"overrides": {**host.overrides, **overrides}} if overrides else {}
        restarts = {**host.restarts, self.component: self.requested_at}
        return {"overrides": {**host.overrides, **overrides}, "restarts": restarts, "containerd": ""}

    def _is_unaffected(self, coordinator: Coordinator, name: str) -> bool:
        return self.component == "containerd" and not runtimes.is_affected(coordinator, name, self.version)

    async def health(self, coordinator: Coordinator, name: str) -> str:
        version = running_version(coordinator.records.require_cluster(), coordinator.records.require_host(name))
        return await stable(coordinator, name, version)

    async def finish(self, coordinator: Coordinator, name: str) -> str:
        await cordon.release(coordinator, name)
        return ""

    def revert_blocker(self, coordinator: Coordinator, host: HostRecord) -> str:
        if not is_override(self.component, self.version):
            return f"the package manager has replaced {self.component}"
        if self.component != "etcd":
            return ""
        record, bundles = coordinator.records.require_cluster(), coordinator.bundles
        old = version_overrides.etcd_version(bundles, record.cluster.kubernetes_version, record.overrides)
        return version_overrides.etcd_revert_blocker(old, bundles.get(self.version).etcd_version)

    def hint(self, coordinator: Coordinator) -> str:
        record = coordinator.records.require_cluster()
        bundle = record.overrides.get(self.component, record.cluster.kubernetes_version)
        old = bundle if is_override(self.component, self.version) else "VERSION"
        return f"to return every host to the previous version, run `kfctl upgrade component {self.component} {old}`"

    async def prepare(self, coordinator: Coordinator, host: HostRecord) -> str:
        coordinator.hosts.require_unpaused(host.name)
        if self._is_unaffected(coordinator, host.name):
            return ""
        if self.component == "etcd":
            return await host_health.may_stop(coordinator, host.name, "etcd")
        if not host.containerd:
            await cordon.hold(coordinator, host.name)
            wait = await cordon.evict_pods(coordinator, host.name, self.settings)
            # etcd keeps running, so do not transfer its leadership, which could fail a write.
            if not wait and host.etcd is not None:
                wait = await health_gates.etcd(coordinator, HealthBaseline())
            if wait or is_override(self.component, self.version):
                return wait
        coordinator.publisher.update_host(host.name, containerd=self.version)
        wait = host_health.not_converged(coordinator, host.name)
        status = coordinator.sessions.session(host.name).status
        failures = status.pending_with(PACKAGE_INSTALL_FAILED) if status else ()
        if failures and status and status.observed_generation == coordinator.publisher.spec(host.name).generation:
            hint = (
                f"run `apt-cache madison containerd` or `dnf list --showduplicates 'containerd*'` on {host.name} "
                "to list the available versions"
            )
            raise KubefortError(f"{host.name}: {failures[0].message}", hint)
        return wait


@dataclass(frozen=True)
class RecordComponent(Phase):
    """Store the version override, so that hosts that join later get it too."""

    component: str = ""
    version: str = ""
    name: ClassVar[str] = "record-component"

    @property
    def title(self) -> str:
        return f"Record that {self.component} comes from bundle {self.version}"

    async def run(self, coordinator: Coordinator) -> Outcome:
        overrides = {**coordinator.records.require_cluster().overrides, self.component: self.version}
        with coordinator.publisher.transaction():
            coordinator.publisher.update_cluster(overrides=overrides)
            for host in coordinator.records.hosts():
                if not host.joined:  # its join waits for this operation
                    coordinator.publisher.update_host(host.name, overrides=overrides)
        return DONE
