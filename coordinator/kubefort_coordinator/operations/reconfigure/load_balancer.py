"""Load balancer: what stands before the API servers changes on a live cluster. Certificates first, then the balancers,
then clients, and the old way is taken away when nobody goes it any more."""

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
from kubefort_coordinator.engine.operation import Kind
from kubefort_coordinator.engine.phase import Phase
from kubefort_coordinator.operations.reconfigure.load_balancer_phases import (
    AddEndpointSANs,
    StartBalancers,
    StopOldBalancers,
    UseLoadBalancer,
    WaitForKubeProxy,
    requested,
)
from kubefort_coordinator.phases.objects import ApplyAddons, ApplyObjects
from kubefort_coordinator.phases.shift_traffic import HandOverVirtualIP


def resolve(arguments: LoadBalancerArguments, coordinator: Coordinator) -> LoadBalancerArguments:
    """Choose the order of the hosts."""
    hosts = rollout_order(coordinator, (host.name for host in coordinator.hosts.members()))
    return msgspec.structs.replace(arguments, hosts=hosts)


def phases(arguments: LoadBalancerArguments, coordinator: Coordinator) -> tuple[Phase, ...]:
    return (
        AddEndpointSANs(arguments=arguments),
        *_balancers(arguments, coordinator),
        UseLoadBalancer(arguments=arguments),
        ApplyObjects(),
        ApplyAddons(),
        WaitForKubeProxy(),
        StopOldBalancers(),
    )


def _balancers(arguments: LoadBalancerArguments, coordinator: Coordinator) -> tuple[Phase, ...]:
    """One program takes the other's place, and port, on one host after the other; else all start at once."""
    running = (host.name for host in coordinator.hosts.members() if kind_for(arguments.to, host.role))
    hosts = in_journalled_order(running, arguments.hosts)
    program = kind_of(arguments.to)
    if program is None or not hosts:
        return ()
    if arguments.previous not in BALANCERS or arguments.to not in BALANCERS:
        return (StartBalancers(kind=program, arguments=arguments, hosts=hosts),)
    moves = coordinator.records.require_cluster().cluster.vip is not None
    return tuple(
        phase
        for name in hosts
        for phase in (
            *((HandOverVirtualIP(name),) if moves else ()),
            StartBalancers(name, program, arguments, (name,)),
        )
    )


def check(arguments: LoadBalancerArguments, coordinator: Coordinator) -> None:
    """Raises where the cluster is not so far, or lacks what the new kind needs."""
    record = coordinator.records.require_bootstrapped_cluster()
    if record.cluster.load_balancer != arguments.previous:
        raise Refused(
            f"the load balancer is {record.cluster.load_balancer} meanwhile, not {arguments.previous}", "try again"
        )
    coordinator.hosts.require_unpaused(*(host.name for host in coordinator.hosts.members()))
    if arguments.to == "external" and not arguments.endpoint:
        raise InvalidInput("it is not said where the external load balancer is", "add --endpoint HOST:PORT")
    changed = requested(coordinator, arguments)
    problems = [each for each in validate(changed) if each.severity == "error"]
    if problems:
        raise InvalidInput("; ".join(map(str, problems)), "give another --endpoint HOST:PORT")
    require_image(changed, coordinator.publisher.artifacts())


def begin(_: LoadBalancerArguments, coordinator: Coordinator) -> None:
    """Every host keeps what it has until its turn comes."""
    record = coordinator.records.require_cluster()
    for host in coordinator.hosts.members():
        program = kind_on(record, host)
        kept: BalancerKind | Literal["none"] = program or "none"
        modes = {program: record.cluster.component(program).run_mode, **host.run_modes} if program else host.run_modes
        coordinator.publisher.update_host(host.name, balancer=kept, run_modes=modes)


KIND = Kind(
    name="load-balancer",
    arguments=LoadBalancerArguments,
    title=lambda arguments: f"Change the load balancer from {arguments.previous} to {arguments.to}",
    hosts=lambda arguments: (),
    phases=phases,
    resolve=resolve,
    check=check,
    begin=begin,
    ended=vip.clear_preferences,
)
