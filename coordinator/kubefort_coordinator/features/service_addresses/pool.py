"""The operation that turns on, changes or turns off the pool of Service addresses."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass, field
from typing import ClassVar

from kubefort.config.validation import validate
from kubefort.errors import InvalidInput, Refused
from kubefort.kubeadm.addresses import network_of
from kubefort.kubeadm.proxy import proxy_mode
from kubefort.model.network.service_addresses import POOL_ANNOTATION, parse_range, pool_of
from kubefort.model.operations.operation import Loss, ServicePoolArguments
from kubefort.model.settings.cluster import Cluster
from kubefort.model.settings.removed_flags import in_version
from kubefort.model.text import format_names
from msgspec.structs import replace

from kubefort_coordinator.core.checks import preflight
from kubefort_coordinator.core.context import Coordinator
from kubefort_coordinator.core.engine import concurrency
from kubefort_coordinator.core.engine.operation import Admission, OperationType, Preview
from kubefort_coordinator.core.engine.phase import DONE, Done, Outcome, Phase, Wait
from kubefort_coordinator.core.phases import kube_proxy, objects, writes
from kubefort_coordinator.core.phases.objects import ApplyCoreComponents
from kubefort_coordinator.features.service_addresses.decision import require_no_host_address
from kubefort_coordinator.features.service_addresses.progress import ServiceProgress


@dataclass(frozen=True)
class SetPool(Phase):
    """Record the pool, after the hosts have checked that they can share the addresses of each new layer 2 pool."""

    arguments: ServicePoolArguments = field(kw_only=True)
    name: ClassVar[str] = "set-pool"
    title: ClassVar[str] = "Check and record the pools"
    deadline: ClassVar[float] = 300.0

    async def run(self, coordinator: Coordinator) -> Outcome:
        old = coordinator.records.require_cluster().cluster.service_load_balancer
        new = self.arguments.pool
        known = old.all_pools if old else ()
        found: list[preflight.HostCheck] = []
        if new and (added := tuple(pool for pool in new.all_pools if pool.mode == "layer2" and pool not in known)):
            asked = replace(new, addresses=(), pools=added)
            names = (host.name for host in coordinator.hosts.members())
            found = await preflight.of_settings(coordinator, "VirtualIP", dict.fromkeys(names, asked))
        if any(each.severity == "error" for _, each in found):
            hint = "the pools were not changed; correct `serviceLoadBalancer` in cluster.yaml, and re-run the command"
            raise Refused(f"cannot use the Service addresses: {preflight.report(found)}", hint)
        require_no_host_address(coordinator, new, old)  # a host may have enrolled meanwhile
        coordinator.publisher.update_cluster(cluster=_changed(self.arguments, coordinator))
        return Done(preflight.report(found))


@dataclass(frozen=True)
class UpdateServices(Phase):
    """Wait until the controller has applied the pool to the Services."""

    name: ClassVar[str] = "update-services"
    title: ClassVar[str] = "Update the Services of type LoadBalancer"
    deadline: ClassVar[float] = 300.0

    async def run(self, coordinator: Coordinator) -> Outcome:
        if coordinator.records.is_unconfirmed():
            return Done("the Services are updated when you confirm the state with `kfctl restore`")
        pool = coordinator.records.require_cluster().cluster.service_load_balancer
        progress = coordinator.memory(ServiceProgress)
        done = progress.pool == pool and not progress.unwritten if pool else coordinator.records.services() is None
        return (
            DONE if done else Wait(f"the Services to be updated{f' ({progress.error})' if progress.error else ''}", 0.3)
        )


def phases(arguments: ServicePoolArguments, coordinator: Coordinator) -> tuple[Phase, ...]:
    """In IPVS mode, kube-proxy has strictARP while there is a pool. Its DaemonSet must be rolled out for that."""
    if not _is_ipvs(coordinator):
        return (SetPool(arguments=arguments), UpdateServices())
    return (
        writes.TryWrites(writes=lambda: _writes(arguments, coordinator)),
        SetPool(arguments=arguments),
        ApplyCoreComponents(),
        *kube_proxy.speed_up(coordinator),
        UpdateServices(),
    )


def _is_ipvs(coordinator: Coordinator) -> bool:
    return proxy_mode(coordinator.records.require_cluster().cluster) == "ipvs"


def _writes(arguments: ServicePoolArguments, coordinator: Coordinator) -> list[writes.Write]:
    if not _is_ipvs(coordinator):
        return []
    return writes.of_objects(objects.core_components(coordinator, _changed(arguments, coordinator)))


def _changed(arguments: ServicePoolArguments, coordinator: Coordinator) -> Cluster:
    return replace(coordinator.records.require_bootstrapped_cluster().cluster, service_load_balancer=arguments.pool)


def check(arguments: ServicePoolArguments, coordinator: Coordinator) -> None:
    """Raise InvalidInput if the pool is invalid, or gains an address that a host has."""
    found = (each for each in validate(in_version(_changed(arguments, coordinator))) if each.severity == "error")
    if errors := [str(each) for each in found if each.path.startswith("serviceLoadBalancer")]:
        raise InvalidInput("; ".join(errors), "fix cluster.yaml and re-run the command; nothing was changed")
    old = coordinator.records.require_cluster().cluster.service_load_balancer
    require_no_host_address(coordinator, arguments.pool, old)


async def consequences(arguments: ServicePoolArguments, coordinator: Coordinator) -> list[Loss]:
    """Name the Services that lose their addresses, or whose addresses change their pool or mode."""
    settings = coordinator.records.require_cluster().cluster.service_load_balancer
    found = dict[str, list[str]]()
    for each in coordinator.records.service_addresses():
        old = pool_of(settings, each.address)
        new = pool_of(arguments.pool, each.address)
        if new is None:
            what = "lose their addresses and open connections"
        elif each.bgp != (new.mode == "bgp"):
            what = "are unreachable for some seconds and lose their open connections"
        elif old is not None and old.name != new.name:
            what = f"may lose their addresses if their annotation {POOL_ANNOTATION} names another pool than {new.name}"
        else:
            continue
        found.setdefault(what, []).extend(f"{service} ({each.address})" for service in each.services)
    return [Loss("service", f"these Services {what}: {format_names(sorted(names))}") for what, names in found.items()]


def _on_link(arguments: ServicePoolArguments, coordinator: Coordinator) -> Iterator[str]:
    ranges = arguments.pool.ranges("bgp") if arguments.pool else ()
    facts = {host.address: coordinator.sessions.facts_of(host.name) for host in coordinator.records.hosts()}
    host_networks = [network_of(address, each.networks) for address, each in facts.items() if each and ranges]
    networks = {network for network in host_networks if network is not None}
    for text in ranges:
        if network := network_of(str(parse_range(text).first), networks):
            yield f"clients in {network} cannot reach {text}: no node answers ARP for the addresses of a BGP pool"


OPERATION_TYPE: OperationType[ServicePoolArguments] = OperationType(
    name="service-pool",
    arguments=ServicePoolArguments,
    title=lambda arguments: f"{'Set' if arguments.pool else 'Remove'} the pool of Service addresses",
    phases=phases,
    needs=concurrency.LABEL,
    admission=Admission(check=check),
    preview=Preview(
        warnings=lambda arguments, coordinator: tuple(_on_link(arguments, coordinator)),
        live_warnings=lambda arguments, coordinator: writes.plan_warnings(coordinator, _writes(arguments, coordinator)),
        consequences=consequences,
    ),
)
