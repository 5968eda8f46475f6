"""Phases that roll hosts back to the previous version.

They do not wait for a host to be healthy before rolling it back, because the new version may be what broke it.
"""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass, field
from functools import partial
from typing import ClassVar

from kubefort.model.operation import DrainSettings

from kubefort_coordinator.cluster import cordon, etcd_members
from kubefort_coordinator.cluster.health import host_health
from kubefort_coordinator.context import Coordinator
from kubefort_coordinator.engine.phase import Outcome, Phase, wait_concurrently
from kubefort_coordinator.operations.upgrade.cluster_phases import DistributeArtifacts, plan_of
from kubefort_coordinator.operations.upgrade.node_phases import drain_host, has_switched, label_node, switch_version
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
class RollBackNodes(Phase):
    """Cordon, drain, roll back and release all `hosts` at once."""

    version: str = ""
    hosts: tuple[str, ...] = ()
    settings: DrainSettings = field(default_factory=DrainSettings)
    finished: set[str] = field(default_factory=set, init=False, compare=False, repr=False)
    name: ClassVar[str] = "roll-back-nodes"
    deadline: ClassVar[float] = 86400.0

    @property
    def batch(self) -> tuple[str, ...]:
        return self.hosts

    @property
    def title(self) -> str:
        return f"Drain and roll back {format_names(self.hosts)} to {self.version}"

    async def run(self, coordinator: Coordinator) -> Outcome:
        return await wait_concurrently(self.hosts, partial(self._roll_back_host, coordinator), self.finished)

    async def _roll_back_host(self, coordinator: Coordinator, name: str) -> str:
        if has_switched(coordinator, name):
            if wait := await self._drain(coordinator, name):
                return wait
            switch_version(coordinator, name, NodeUpgradeState(plan_of(coordinator).new))
        if wait := await host_health.node(coordinator, name, self.version):
            return wait
        await label_node(coordinator, name, self.version)
        await cordon.release(coordinator, name)
        return ""

    async def _drain(self, coordinator: Coordinator, name: str) -> str:
        """Drain the host, unless its own API server is down: its kubelet would not see the evictions."""
        if not coordinator.publisher.spec(name).is_control_plane or (await coordinator.kubernetes(name).ready())[0]:
            return await drain_host(coordinator, name, self.settings)
        alone = len(coordinator.hosts.control_planes()) == 1
        return "" if alone else await etcd_members.prepare_stop(coordinator, coordinator.records.require_host(name))
