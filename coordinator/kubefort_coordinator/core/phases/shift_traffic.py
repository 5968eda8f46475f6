"""Phases that shift traffic away from a host's API server before it stops, until the operation ends."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass, field
from typing import ClassVar

from kubefort_coordinator.core.checks import vip
from kubefort_coordinator.core.checks.host_health import not_converged
from kubefort_coordinator.core.context import Coordinator
from kubefort_coordinator.core.desired.load_balancers import balanced
from kubefort_coordinator.core.engine.phase import DONE, Outcome, Phase, Wait, wait_for_all


def shift_traffic_phases(
    coordinator: Coordinator, host: str, done: Callable[[str], bool] = lambda name: False
) -> tuple[Phase, ...]:
    """Return the phases that shift traffic away from `host`. They do nothing if it is `done` by then."""
    record = coordinator.records.require_cluster()
    moves = record.cluster.vip is not None and len(coordinator.hosts.control_planes()) > 1
    return (
        *((HandOverVirtualIP(host, done),) if moves else ()),
        *((DrainApiServer(host, done),) if balanced(record) else ()),
    )


def downtime_warning(coordinator: Coordinator) -> list[str]:
    """Return warnings about the downtime that a rolling restart of the control plane will cause."""
    record = coordinator.records.require_cluster()
    planes = coordinator.hosts.control_planes()
    if len(planes) == 1:
        return [f"{planes[0].name} is the only control-plane host: the API will be unavailable for up to a minute"]
    found = []
    if len(planes) == 2 and not record.cluster.external_etcd:
        found.append("etcd has only two members: writes will stall for a few seconds while each member restarts")
    if record.cluster.vip is None:
        endpoint = record.cluster.endpoint
        found.append(f"the cluster has no virtual IP: {endpoint} will be unavailable while its host restarts")
    return found


@dataclass(frozen=True)
class HandOverVirtualIP(Phase):
    """Move the virtual IP to another eligible host and keep it there. Does nothing if there is no other host.

    With BGP, make the host withdraw the address, once another one announces it.
    """

    done: Callable[[str], bool] = field(default=lambda name: False, compare=False, repr=False)
    name: ClassVar[str] = "hand-over-vip"
    deadline: ClassVar[float] = 300.0

    @property
    def title(self) -> str:
        return f"Move the virtual IP off {self.host}"

    async def run(self, coordinator: Coordinator) -> Outcome:
        others = [candidate.name for candidate in vip.candidates(coordinator) if candidate.name != self.host]
        if not others or self.done(self.host):
            return DONE
        if coordinator.records.require_cluster().announces_vip:
            return self._withdraw(coordinator, others)
        held = vip.holders(coordinator)
        chosen = coordinator.records.require_cluster().vip_holder
        blockers = {name: vip.blocker(coordinator, name) for name in others}
        eligible = [name for name in others if not blockers[name]]
        target = next((name for name in (*held, chosen, *eligible) if name in eligible), "")
        if not target and (own := vip.reported(coordinator, self.host)) and not (own.holder or own.health.healthy):
            return DONE  # The host serves no client, and this may be the change that repairs the API.
        if not target:
            return Wait(f"another host to be eligible for the virtual IP ({next(iter(blockers.values()))})", 1.0)
        coordinator.publisher.update_cluster(vip_holder=target)
        return DONE if held == [target] else Wait(f"{target} to take over the virtual IP from {self.host}", 0.5)

    def _withdraw(self, coordinator: Coordinator, others: list[str]) -> Outcome:
        if self.host not in (candidate.name for candidate in vip.candidates(coordinator)):
            return DONE
        if coordinator.records.require_cluster().drained_api_server != self.host:
            coordinator.publisher.update_cluster(drained_api_server="")  # the previous host may be the only other one
            blockers = [vip.not_announcing(coordinator, name) for name in others]
            if all(blockers) and not vip.exports(coordinator, self.host):
                return DONE  # Nothing is lost, and this may be the change that repairs BGP.
            if all(blockers):
                return Wait(f"another host to announce the virtual IP ({blockers[0]})", 1.0)
            coordinator.publisher.update_cluster(drained_api_server=self.host)
        status = vip.reported(coordinator, self.host)
        if status is None or coordinator.hosts.is_paused(self.host):
            return DONE  # It cannot be asked. Its health check withdraws the address.
        withdrawn = status.preference in ("", "leaving") and not status.draining
        return DONE if withdrawn else Wait(f"{self.host} to withdraw the virtual IP", 0.5)


@dataclass(frozen=True)
class DrainApiServer(Phase):
    """Make the load balancers send new connections to the other API servers. Open connections are not closed."""

    done: Callable[[str], bool] = field(default=lambda name: False, compare=False, repr=False)
    name: ClassVar[str] = "drain-api-server"
    deadline: ClassVar[float] = 120.0

    @property
    def title(self) -> str:
        return f"Take {self.host} out of load balancer rotation"

    async def run(self, coordinator: Coordinator) -> Outcome:
        if self.done(self.host):
            return DONE
        coordinator.publisher.update_cluster(drained_api_server=self.host)
        specs = {host.name: coordinator.publisher.spec(host.name) for host in coordinator.records.hosts()}
        used = [name for name, spec in specs.items() if spec.balancer and name != self.host]
        connected = [name for name in used if coordinator.sessions.session(name).connections > 0]
        return wait_for_all([not_converged(coordinator, name) for name in connected], 1.0)
