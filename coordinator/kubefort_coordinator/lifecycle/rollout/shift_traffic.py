"""Phases that shift traffic away from a host's API server before it stops, until the operation ends."""

from collections.abc import Callable
from dataclasses import dataclass, field
from typing import ClassVar

from kubefort_coordinator.core.context import Coordinator
from kubefort_coordinator.core.desired.load_balancers import balanced
from kubefort_coordinator.core.engine.phase import DONE, Outcome, Phase, Wait, wait_for_all
from kubefort_coordinator.lifecycle.hosts import vip
from kubefort_coordinator.lifecycle.hosts.host_health import not_converged


def shift_traffic_phases(
    coordinator: Coordinator, host: str, done: Callable[[str], bool] = lambda name: False
) -> tuple[Phase, ...]:
    """Return the phases that shift traffic away from `host`. They do nothing if it is `done` by then."""
    record = coordinator.records.require_cluster()
    phases: list[Phase] = []
    if record.cluster.vip is not None and len(coordinator.hosts.control_planes()) > 1:
        phases.append(HandOverVirtualIP(host, done))
    if balanced(record):
        phases.append(DrainApiServer(host, done))
    return tuple(phases)


def downtime_warning(coordinator: Coordinator) -> list[str]:
    """Return warnings about the downtime that a rolling restart of the control plane will cause."""
    record = coordinator.records.require_cluster()
    control_planes = coordinator.hosts.control_planes()
    if len(control_planes) == 1:
        return [
            f"{control_planes[0].name} is the only control-plane host: the API will be unavailable for up to a minute"
        ]
    warnings = []
    if len(control_planes) == 2 and not record.cluster.external_etcd:
        warnings.append("etcd has only two members: writes will stall for a few seconds while each member restarts")
    if record.cluster.vip is None:
        endpoint = record.cluster.endpoint
        warnings.append(f"the cluster has no virtual IP: {endpoint} will be unavailable while its host restarts")
    return warnings


@dataclass(frozen=True)
class HandOverVirtualIP(Phase):
    """Move the virtual IP to another eligible host and keep it there. Does nothing if there is no other host.

    With BGP, make the host withdraw the address, once another one announces it.

    Attributes:
        done: Returns whether a host already has the operation's change, so that its API server will not stop.
    """

    done: Callable[[str], bool] = field(default=lambda name: False, compare=False, repr=False)
    name: ClassVar[str] = "hand-over-vip"
    deadline: ClassVar[float] = 300.0

    @property
    def title(self) -> str:
        return f"Move the virtual IP off {self.host}"

    async def run(self, coordinator: Coordinator) -> Outcome:
        other_hosts = [candidate.name for candidate in vip.candidates(coordinator) if candidate.name != self.host]
        if not other_hosts or self.done(self.host):
            return DONE
        if coordinator.records.require_cluster().announces_vip:
            return self._withdraw(coordinator, other_hosts)
        return self._move(coordinator, other_hosts)

    def _move(self, coordinator: Coordinator, other_hosts: list[str]) -> Outcome:
        """With VRRP, make one of the other hosts the preferred holder, and wait until it alone has the address."""
        holders = vip.holders(coordinator)
        preferred_holder = coordinator.records.require_cluster().vip_holder
        blockers = {name: vip.blocker(coordinator, name) for name in other_hosts}
        eligible = [name for name in other_hosts if not blockers[name]]
        if not eligible:
            status = vip.reported(coordinator, self.host)
            if status and not status.holder and not status.health.healthy:
                return DONE  # The host serves no client, and this may be the change that repairs the API.
            return Wait(f"another host to be eligible for the virtual IP ({blockers[other_hosts[0]]})", 1.0)

        # Prefer a host that has the address or is about to get it, so that it moves as seldom as possible.
        by_preference = [*holders, preferred_holder, *eligible]
        target = next(name for name in by_preference if name in eligible)
        coordinator.publisher.update_cluster(vip_holder=target)
        if holders == [target]:
            return DONE
        return Wait(f"{target} to take over the virtual IP from {self.host}", 0.5)

    def _withdraw(self, coordinator: Coordinator, other_hosts: list[str]) -> Outcome:
        """With BGP, wait until another host announces the address, and then until this one has withdrawn it."""
        if self.host not in (candidate.name for candidate in vip.candidates(coordinator)):
            return DONE
        is_told_to_withdraw = coordinator.records.require_cluster().drained_api_server == self.host
        if not is_told_to_withdraw:
            # Let the previously drained host announce the address again. It may be the only other one.
            coordinator.publisher.update_cluster(drained_api_server="")
            blockers = [vip.not_announcing(coordinator, name) for name in other_hosts]
            no_other_host_announces = all(blockers)
            if no_other_host_announces:
                if not vip.exports(coordinator, self.host):
                    return DONE  # Nothing is lost, and this may be the change that repairs BGP.
                return Wait(f"another host to announce the virtual IP ({blockers[0]})", 1.0)
            coordinator.publisher.update_cluster(drained_api_server=self.host)

        status = vip.reported(coordinator, self.host)
        if status is None or coordinator.hosts.is_paused(self.host):
            return DONE  # This host cannot be told to withdraw. It does so when its health check fails.
        attracts_traffic = status.preference in ("normal", "reduced")
        if attracts_traffic or status.draining:
            return Wait(f"{self.host} to withdraw the virtual IP", 0.5)
        return DONE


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
        balancer_hosts = [name for name, spec in specs.items() if spec.balancer and name != self.host]
        connected = [name for name in balancer_hosts if coordinator.sessions.session(name).connections > 0]
        return wait_for_all([not_converged(coordinator, name) for name in connected], 1.0)
