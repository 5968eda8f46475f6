"""The operation that changes the load balancer in front of the API servers on a running cluster.

It updates the certificates, starts the new load balancers, switches the clients, and then stops the old ones.
"""

from __future__ import annotations

from typing import Literal

import msgspec
from kubefort.config.validation import validate
from kubefort.errors import InvalidInput, Refused
from kubefort.kubeadm.names import BALANCERS
from kubefort.model.operation import LoadBalancerArguments
from kubefort.model.spec import BalancerKind

from kubefort_coordinator.cluster import vip
from kubefort_coordinator.cluster.rollout_order import in_journalled_order, rollout_order
from kubefort_coordinator.context import Coordinator
from kubefort_coordinator.desired.load_balancers import kind_for, kind_of, kind_on, require_image
from kubefort_coordinator.engine.operation import OperationType
from kubefort_coordinator.engine.phase import Phase
from kubefort_coordinator.operations.reconfigure.load_balancer_phases import (
    AddEndpointSANs,
    CheckEndpoint,
    StartBalancers,
    StopOldBalancers,
    UseLoadBalancer,
    WaitForKubeProxy,
    requested,
)
from kubefort_coordinator.phases.objects import ApplyCoreComponents, ApplyObjects
from kubefort_coordinator.phases.shift_traffic import HandOverVirtualIP
from kubefort_coordinator.util.text import format_names


def resolve(arguments: LoadBalancerArguments, coordinator: Coordinator) -> LoadBalancerArguments:
    """Choose the order of the hosts."""
    hosts = rollout_order(coordinator, (host.name for host in coordinator.hosts.members()))
    return msgspec.structs.replace(arguments, hosts=hosts)


def phases(arguments: LoadBalancerArguments, coordinator: Coordinator) -> tuple[Phase, ...]:
    return (
        AddEndpointSANs(arguments=arguments),
        *_balancers(arguments, coordinator),
        *((CheckEndpoint(arguments=arguments),) if arguments.to == "external" else ()),
        UseLoadBalancer(arguments=arguments),
        ApplyObjects(),
        ApplyCoreComponents(),
        WaitForKubeProxy(),
        StopOldBalancers(),
    )


def _balancers(arguments: LoadBalancerArguments, coordinator: Coordinator) -> tuple[Phase, ...]:
    """Return the phases that start the balancers: host by host if they replace others on the port, else at once."""
    running = (host.name for host in coordinator.hosts.members() if kind_for(arguments.to, host.role))
    hosts = in_journalled_order(running, arguments.hosts)
    balancer = kind_of(arguments.to)
    if balancer is None or not hosts:
        return ()
    if arguments.previous not in BALANCERS or arguments.to not in BALANCERS:
        return (StartBalancers(kind=balancer, arguments=arguments, hosts=hosts),)
    moves = coordinator.records.require_cluster().cluster.vip is not None
    return tuple(
        phase
        for name in hosts
        for phase in (
            *((HandOverVirtualIP(name),) if moves else ()),
            StartBalancers(name, balancer, arguments, (name,)),
        )
    )


def check(arguments: LoadBalancerArguments, coordinator: Coordinator) -> None:
    """Raise Refused or InvalidInput if the cluster is not ready for the change or lacks what the new kind needs."""
    record = coordinator.records.require_bootstrapped_cluster()
    if record.cluster.load_balancer != arguments.previous:
        raise Refused(
            f"the load balancer has changed to {record.cluster.load_balancer} (expected {arguments.previous})",
            "re-run the command",
        )
    coordinator.hosts.require_unpaused(*(host.name for host in coordinator.hosts.members()))
    if arguments.to == "external" and not arguments.endpoint:
        raise InvalidInput("an external load balancer requires an endpoint", "pass --endpoint HOST:PORT")
    changed = requested(coordinator, arguments)
    problems = [each for each in validate(changed) if each.severity == "error"]
    if problems:
        raise InvalidInput("; ".join(map(str, problems)), "pass a different --endpoint HOST:PORT")
    require_image(changed, coordinator.publisher.artifacts())


def begin(_: LoadBalancerArguments, coordinator: Coordinator) -> None:
    """Record each host's current load balancer, so that it changes only in that host's phase."""
    record = coordinator.records.require_cluster()
    for host in coordinator.hosts.members():
        balancer = kind_on(record, host)
        kept: BalancerKind | Literal["none"] = balancer or "none"
        modes = (
            {balancer: record.cluster.component(balancer).run_mode, **host.run_modes} if balancer else host.run_modes
        )
        coordinator.publisher.update_host(host.name, balancer=kept, run_modes=modes)


def warnings(_: LoadBalancerArguments, coordinator: Coordinator) -> tuple[str, ...]:
    """Name the hosts that cannot switch. The operation does not wait for a disconnected worker."""
    away = [
        host.name for host in coordinator.hosts.members() if not coordinator.sessions.session(host.name).connections
    ]
    why = "the agent is not connected; the node keeps the old API endpoint, which may stop working, until it is"
    return (f"{format_names(away)}: {why}",) if away else ()


OPERATION_TYPE = OperationType(
    name="load-balancer",
    arguments=LoadBalancerArguments,
    title=lambda arguments: f"Change the load balancer from {arguments.previous} to {arguments.to}",
    hosts=lambda arguments: (),
    phases=phases,
    resolve=resolve,
    check=check,
    begin=begin,
    warnings=warnings,
    ended=vip.clear_preferences,
)
