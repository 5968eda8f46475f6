"""Phases that roll hosts back to the previous version.

They do not wait for a host to be healthy before rolling it back, because the new version may be what broke it.
"""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass, field
from typing import ClassVar

from kubefort.model.operation import DrainSettings

from kubefort_coordinator.cluster import cordon, etcd_members
from kubefort_coordinator.cluster.health import host_health
from kubefort_coordinator.context import Coordinator
from kubefort_coordinator.operations.upgrade.cluster_phases import DistributeArtifacts, plan_of
from kubefort_coordinator.operations.upgrade.node_phases import drain_host, has_switched, label_node
from kubefort_coordinator.phases.change import ChangeHosts
from kubefort_coordinator.state.records import HostRecord, NodeUpgradeState
from kubefort_coordinator.state.records.changes import HostChanges
from kubefort_coordinator.util.text import format_names


@dataclass(frozen=True)
class DistributePreviousArtifacts(DistributeArtifacts):
    """Download the previous version to hosts that removed it, and mark those hosts as being in the upgrade again."""

    name: ClassVar[str] = "distribute-previous-artifacts"

    @property
    def title(self) -> str:
        return f"Download the {self.version} binaries and images to the upgraded hosts"

    def hosts(self, coordinator: Coordinator) -> list[HostRecord]:
        plan = plan_of(coordinator)
        names: Iterable[str] = (*plan.control_planes, *(name for batch in plan.workers for name in batch))
        hosts = [coordinator.records.require_host(name) for name in names]
        return [host for host in hosts if host.node_upgrade is None or host.node_upgrade.done]

    def record_changes(self, coordinator: Coordinator, host: HostRecord) -> HostChanges:
        if host.node_upgrade is not None:
            return {}
        return {"version": self.version, "node_upgrade": NodeUpgradeState(plan_of(coordinator).new, "node", done=True)}


@dataclass(frozen=True)
class RollBackNodes(ChangeHosts):
    """Cordon, drain, roll back and release all `hosts` at once."""

    version: str = ""
    settings: DrainSettings = field(default_factory=DrainSettings)
    name: ClassVar[str] = "roll-back-nodes"
    deadline: ClassVar[float] = 86400.0
    reverts: ClassVar[bool] = False

    @property
    def title(self) -> str:
        return f"Drain and roll back {format_names(self.hosts)} to {self.version}"

    def changes(self, coordinator: Coordinator, host: HostRecord) -> HostChanges:
        if not has_switched(coordinator, host.name):
            return {}
        return {"node_upgrade": NodeUpgradeState(plan_of(coordinator).new), "attempt": None}

    async def prepare(self, coordinator: Coordinator, host: HostRecord) -> str:
        if wait := await self._drain(coordinator, host.name):
            return wait
        coordinator.hosts.require_unpaused(host.name)
        return ""

    async def health(self, coordinator: Coordinator, name: str) -> str:
        return await host_health.node(coordinator, name, self.version)

    async def finish(self, coordinator: Coordinator, name: str) -> str:
        await label_node(coordinator, name, self.version)
        await cordon.release(coordinator, name)
        return ""

    async def _drain(self, coordinator: Coordinator, name: str) -> str:
        """Drain the host, unless its own API server is down: its kubelet would not see the evictions."""
        if not coordinator.publisher.spec(name).is_control_plane or (await coordinator.kubernetes(name).ready())[0]:
            return await drain_host(coordinator, name, self.settings)
        alone = len(coordinator.hosts.control_planes()) == 1
        return "" if alone else await etcd_members.prepare_stop(coordinator, coordinator.records.require_host(name))
