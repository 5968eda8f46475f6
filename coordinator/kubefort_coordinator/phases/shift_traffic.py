"""Phases that come before a host's API server stops: whoever uses it goes elsewhere, until the operation ends."""

from __future__ import annotations

from dataclasses import dataclass
from typing import ClassVar

from kubefort_coordinator.cluster import vip
from kubefort_coordinator.cluster.host_health import not_converged
from kubefort_coordinator.context import Coordinator
from kubefort_coordinator.desired.load_balancers import balanced
from kubefort_coordinator.engine.phase import DONE, Outcome, Phase, Wait, wait_for_all


def shift_traffic_phases(coordinator: Coordinator, host: str, version: str = "") -> tuple[Phase, ...]:
    """What is to be done before; nothing where the host has `version` already."""
    record = coordinator.records.require_cluster()
    moves = record.cluster.vip is not None and len(coordinator.hosts.control_planes()) > 1
    return (
        *((HandOverVirtualIP(host, version),) if moves else ()),
        *((DrainApiServer(host, version),) if balanced(record) else ()),
    )


def downtime_warning(coordinator: Coordinator) -> list[str]:
    """Who is not served when the control planes restart one after the other, in sentences."""
    record, planes = coordinator.records.require_cluster(), coordinator.hosts.control_planes()
    if len(planes) == 1:
        return [f"{planes[0].name} is the only control plane: the API is away while it restarts, up to a minute"]
    found = []
    if len(planes) == 2 and not record.cluster.external_etcd:
        found.append("etcd has two members: no write is answered while one of them restarts, some seconds each")
    if record.cluster.vip is None:
        found.append(f"there is no virtual IP: who uses {record.cluster.endpoint} notices when its host restarts")
    return found


@dataclass(frozen=True)
class HandOverVirtualIP(Phase):
    """Another fit host has the address, or takes it, and is to keep it. Without another host, it stays."""

    version: str = ""
    name: ClassVar[str] = "hand-over-vip"
    deadline: ClassVar[float] = 300.0

    @property
    def title(self) -> str:
        return f"Take the virtual IP away from {self.host}"

    async def run(self, coordinator: Coordinator) -> Outcome:
        others = [each.name for each in vip.candidates(coordinator) if each.name != self.host]
        if not others or coordinator.hosts.has_version(self.host, self.version):
            return DONE
        held, chosen = vip.holders(coordinator), coordinator.records.require_cluster().vip_holder
        obstacles = {name: vip.blocker(coordinator, name) for name in others}
        fit = [name for name in others if not obstacles[name]]
        keeper = next((name for name in (*held, chosen, *fit) if name in fit), "")
        if not keeper:
            return Wait(f"another host to be fit for the virtual IP ({next(iter(obstacles.values()))})", 1.0)
        coordinator.publisher.update_cluster(vip_holder=keeper)
        return DONE if held == [keeper] else Wait(f"{keeper} to take the virtual IP from {self.host}", 0.5)


@dataclass(frozen=True)
class DrainApiServer(Phase):
    """New connections go to the other API servers; those that are open go on."""

    version: str = ""
    name: ClassVar[str] = "drain-api-server"
    deadline: ClassVar[float] = 120.0

    @property
    def title(self) -> str:
        return f"Let load balancers send nobody new to {self.host}"

    async def run(self, coordinator: Coordinator) -> Outcome:
        if coordinator.hosts.has_version(self.host, self.version):
            return DONE
        coordinator.publisher.update_cluster(drained_api_server=self.host)
        specs = {host.name: coordinator.publisher.spec(host.name) for host in coordinator.records.hosts()}
        used = [name for name, spec in specs.items() if spec.balancer and name != self.host]
        there = [name for name in used if coordinator.sessions.session(name).connections > 0]
        return wait_for_all([not_converged(coordinator, name) for name in there], 1.0)
