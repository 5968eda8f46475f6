"""Phases that bring hosts back to the version that they left.

What an unwell host runs is what shall go back: it is not waited for until it does.
"""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass, field
from typing import ClassVar

from kubefort.model.operation import DrainSettings

from kubefort_coordinator.cluster import cordon, etcd_members, host_health
from kubefort_coordinator.context import Coordinator
from kubefort_coordinator.engine.phase import Outcome, Phase, together
from kubefort_coordinator.operations.upgrade.cluster_phases import BringArtifacts, plan_of
from kubefort_coordinator.operations.upgrade.node_phases import change_over, changed_over, mark, vacate
from kubefort_coordinator.state.records import HostRecord, Moving
from kubefort_coordinator.state.records.changes import HostChanges
from kubefort_coordinator.util.text import listed


@dataclass(frozen=True)
class BringFormerArtifacts(BringArtifacts):
    """Hosts that had removed them get the former version's again; from then on they count as on their way."""

    name: ClassVar[str] = "bring-former-artifacts"

    @property
    def title(self) -> str:
        return f"Bring the artifacts of {self.version} back to the hosts that left it"

    def hosts(self, coordinator: Coordinator) -> list[HostRecord]:
        plan = plan_of(coordinator)
        names: Iterable[str] = (*plan.control_planes, *(name for batch in plan.workers for name in batch))
        hosts = [coordinator.records.need_host(name) for name in names]
        return [host for host in hosts if host.moving is None or host.moving.done]

    def news(self, coordinator: Coordinator, host: HostRecord) -> HostChanges:
        if host.moving is not None:
            return {}
        return {"version": self.version, "moving": Moving(plan_of(coordinator).new, "node", done=True)}


@dataclass(frozen=True)
class ReturnNodes(Phase):
    """Cordon, drain, the former version, and back to how the node was: on all of `hosts` at once."""

    version: str = ""
    hosts: tuple[str, ...] = ()
    settings: DrainSettings = field(default_factory=DrainSettings)
    name: ClassVar[str] = "return-nodes"
    deadline: ClassVar[float] = 86400.0

    @property
    def title(self) -> str:
        return f"Drain and return {listed(self.hosts)} to {self.version}"

    async def run(self, coordinator: Coordinator) -> Outcome:
        return await together(self._one(coordinator, name) for name in self.hosts)

    async def _one(self, coordinator: Coordinator, name: str) -> str:
        if changed_over(coordinator, name):
            if wait := await self._vacate(coordinator, name):
                return wait
            change_over(coordinator, name, Moving(plan_of(coordinator).new))
        if wait := await host_health.node(coordinator, name, self.version):
            return wait
        await mark(coordinator, name, self.version)
        await cordon.release(coordinator, name)
        return ""

    async def _vacate(self, coordinator: Coordinator, name: str) -> str:
        """The kubelet of a control plane whose API server does not work hears of no eviction: it is not drained."""
        if not coordinator.publisher.spec(name).is_control_plane or (await coordinator.kubernetes(name).ready())[0]:
            return await vacate(coordinator, name, self.settings)
        alone = len(coordinator.hosts.control_planes()) == 1
        return "" if alone else await etcd_members.spare(coordinator, coordinator.records.need_host(name))
