"""Phases that take over the nodes of a kubeadm cluster."""

from __future__ import annotations

from dataclasses import dataclass
from typing import ClassVar

from kubefort.model import reasons
from kubefort.model.cluster import CONTROL_PLANE
from kubefort.model.spec import EtcdMembership

from kubefort_coordinator.cluster.etcd_members import peer_url
from kubefort_coordinator.cluster.health import health_gates
from kubefort_coordinator.cluster.health.host_health import stable
from kubefort_coordinator.context import Coordinator
from kubefort_coordinator.engine.phase import DONE, Done, Outcome, Phase, Wait
from kubefort_coordinator.state.records import HealthBaseline

POLL_INTERVAL_S = 0.5

INDEFINITE_PAUSE_S = 3650 * 86400.0
"""Hosts stay paused until the operator confirms the plan, however long that takes."""


@dataclass(frozen=True)
class MarkAdopted(Phase):
    """Mark the hosts as existing nodes."""

    hosts: tuple[str, ...] = ()
    name: ClassVar[str] = "mark-adopted"

    @property
    def title(self) -> str:
        return "Mark the hosts as existing nodes"

    async def run(self, coordinator: Coordinator) -> Outcome:
        with coordinator.publisher.transaction():
            for name in self.hosts:
                coordinator.publisher.update_host(name, adopted=True)
        return DONE


@dataclass(frozen=True)
class CompareHosts(Phase):
    """Send the hosts their full spec while they are paused, so that they report differences and change nothing."""

    hosts: tuple[str, ...] = ()
    name: ClassVar[str] = "compare-hosts"

    @property
    def title(self) -> str:
        return "Compare the hosts with the desired state"

    async def run(self, coordinator: Coordinator) -> Outcome:
        hosts = [coordinator.records.require_host(name) for name in self.hosts]
        external = coordinator.records.require_cluster().cluster.external_etcd
        members = [host for host in hosts if host.role == CONTROL_PLANE and not external]
        membership = EtcdMembership(tuple((host.name, peer_url(host)) for host in members), "existing")
        with coordinator.publisher.transaction():
            for host in hosts:
                if host.stage == "enrolled":
                    etcd, until = membership if host in members else None, coordinator.clock() + INDEFINITE_PAUSE_S
                    coordinator.publisher.update_host(host.name, stage="node", etcd=etcd, paused_until=until)
        restarted = []
        for name in self.hosts:
            status = coordinator.sessions.session(name).status
            old = status is None or status.observed_generation < coordinator.publisher.spec(name).generation
            if status is None or old or status.pending_with(reasons.COMPARING):
                return Wait(f"{name} to report its differences")
            restarted += [f"{name}: {each.message}" for each in status.pending_with(reasons.POD_WILL_RESTART)]
        return Done("\n".join(restarted))


@dataclass(frozen=True)
class TakeOver(Phase):
    """Unpause the host once etcd is healthy, and wait until it has converged and is healthy."""

    name: ClassVar[str] = "take-over"
    deadline: ClassVar[float] = 1800.0

    @property
    def title(self) -> str:
        return f"Take over node {self.host}"

    async def run(self, coordinator: Coordinator) -> Outcome:
        if coordinator.hosts.is_paused(self.host):
            if wait := await health_gates.etcd(coordinator, HealthBaseline()):
                return Wait(wait, 2.0)
            coordinator.publisher.update_host(self.host, paused_until=0.0)
        if wait := await stable(
            coordinator, self.host, coordinator.records.require_cluster().cluster.kubernetes_version
        ):
            return Wait(wait, POLL_INTERVAL_S)
        coordinator.publisher.update_host(self.host, joined=True)
        return DONE
