"""The operation that turns on, changes or turns off the pool of Service addresses."""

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

from kubefort_coordinator.core.context import Coordinator
from kubefort_coordinator.core.engine import concurrency
from kubefort_coordinator.core.engine.operation import Admission, OperationType, Preview
from kubefort_coordinator.core.engine.phase import DONE, Done, Outcome, Phase, Wait
from kubefort_coordinator.features.service_addresses.decision import require_no_host_address
from kubefort_coordinator.features.service_addresses.progress import ServiceProgress
from kubefort_coordinator.lifecycle.hosts import preflight
from kubefort_coordinator.lifecycle.objects import kube_proxy, writes
from kubefort_coordinator.lifecycle.objects import phases as objects
from kubefort_coordinator.lifecycle.objects.phases import ApplyCoreComponents


@dataclass(frozen=True)
class SetPool(Phase):
    """Record the pool, after the hosts have checked that they can share the addresses of each new layer 2 pool."""

    arguments: ServicePoolArguments = field(kw_only=True)
    name: ClassVar[str] = "set-pool"
    title: ClassVar[str] = "Check and record the pools"
    deadline: ClassVar[float] = 300.0

    async def run(self, coordinator: Coordinator) -> Outcome:
        """Run the hosts' preflight checks for each new or changed layer 2 pool, and then store the settings."""
        old = coordinator.records.require_cluster().cluster.service_load_balancer
        new = self.arguments.pool
        old_pools = old.all_pools if old else ()
        new_pools = new.all_pools if new else ()
        new_layer2_pools = tuple(pool for pool in new_pools if pool.mode == "layer2" and pool not in old_pools)

        host_checks = []
        if new and new_layer2_pools:
            settings_to_check = replace(new, addresses=(), pools=new_layer2_pools)
            settings_by_host = {host.name: settings_to_check for host in coordinator.hosts.members()}
            host_checks = await preflight.of_settings(coordinator, "VirtualIP", settings_by_host)
        if any(check.severity == "error" for _, check in host_checks):
            hint = "the pools were not changed; correct `serviceLoadBalancer` in cluster.yaml, and re-run the command"
            raise Refused(f"cannot use the Service addresses: {preflight.report(host_checks)}", hint)

        # Check this again, because a host may have enrolled in the meantime.
        require_no_host_address(coordinator, new, old)
        coordinator.publisher.update_cluster(cluster=_requested_settings(self.arguments, coordinator))
        return Done(preflight.report(host_checks))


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
        if pool:
            is_applied = progress.pool == pool and progress.unwritten == 0
        else:
            # The controller deletes its record once it has cleared the status of every Service.
            is_applied = coordinator.records.services() is None
        if is_applied:
            return DONE
        cause = f" ({progress.error})" if progress.error else ""
        return Wait(f"the Services to be updated{cause}", retry_after=0.3)


def phases(arguments: ServicePoolArguments, coordinator: Coordinator) -> tuple[Phase, ...]:
    """Return the phases. In IPVS mode they also roll out kube-proxy, which has strictARP only while there is a pool."""
    if not _is_ipvs(coordinator):
        return (SetPool(arguments=arguments), UpdateServices())
    return (
        writes.TryWrites(writes=lambda: _api_writes(arguments, coordinator)),
        SetPool(arguments=arguments),
        ApplyCoreComponents(),
        *kube_proxy.speed_up(coordinator),
        UpdateServices(),
    )


def _is_ipvs(coordinator: Coordinator) -> bool:
    return proxy_mode(coordinator.records.require_cluster().cluster) == "ipvs"


def _api_writes(arguments: ServicePoolArguments, coordinator: Coordinator) -> list[writes.Write]:
    if not _is_ipvs(coordinator):
        return []
    return writes.of_objects(objects.core_components(coordinator, _requested_settings(arguments, coordinator)))


def _requested_settings(arguments: ServicePoolArguments, coordinator: Coordinator) -> Cluster:
    return replace(coordinator.records.require_bootstrapped_cluster().cluster, service_load_balancer=arguments.pool)


def check(arguments: ServicePoolArguments, coordinator: Coordinator) -> None:
    """Raise InvalidInput if the pool is invalid, or gains an address that a host has."""
    errors = []
    for problem in validate(in_version(_requested_settings(arguments, coordinator))):
        if problem.severity == "error" and problem.path.startswith("serviceLoadBalancer"):
            errors.append(str(problem))
    if errors:
        raise InvalidInput("; ".join(errors), "fix cluster.yaml and re-run the command; nothing was changed")
    old = coordinator.records.require_cluster().cluster.service_load_balancer
    require_no_host_address(coordinator, arguments.pool, old)


async def consequences(arguments: ServicePoolArguments, coordinator: Coordinator) -> list[Loss]:
    """Name the Services that lose their addresses, or whose addresses change their pool or mode."""
    settings = coordinator.records.require_cluster().cluster.service_load_balancer
    services_by_effect: dict[str, list[str]] = {}
    for entry in coordinator.records.service_addresses():
        old = pool_of(settings, entry.address)
        new = pool_of(arguments.pool, entry.address)
        if new is None:
            effect = "lose their addresses and open connections"
        elif entry.bgp != (new.mode == "bgp"):
            effect = "are unreachable for some seconds and lose their open connections"
        elif old is not None and old.name != new.name:
            effect = (
                f"may lose their addresses if their annotation {POOL_ANNOTATION} names another pool than {new.name}"
            )
        else:
            continue
        affected = services_by_effect.setdefault(effect, [])
        affected += [f"{service} ({entry.address})" for service in entry.services]

    losses = []
    for effect, services in services_by_effect.items():
        losses.append(Loss("service", f"these Services {effect}: {format_names(sorted(services))}"))
    return losses


def _on_link_warnings(arguments: ServicePoolArguments, coordinator: Coordinator) -> Iterator[str]:
    """Yield a warning for each range of a BGP pool that lies in the subnet of a host."""
    bgp_ranges = arguments.pool.ranges("bgp") if arguments.pool else ()
    if not bgp_ranges:
        return
    host_networks = set()
    for host in coordinator.records.hosts():
        facts = coordinator.sessions.facts_of(host.name)
        if facts is None:
            continue
        if network := network_of(host.address, facts.networks):
            host_networks.add(network)

    for bgp_range in bgp_ranges:
        first_address = str(parse_range(bgp_range).first)
        if network := network_of(first_address, host_networks):
            yield f"clients in {network} cannot reach {bgp_range}: no node answers ARP for the addresses of a BGP pool"


OPERATION_TYPE: OperationType[ServicePoolArguments] = OperationType(
    name="service-pool",
    arguments=ServicePoolArguments,
    title=lambda arguments: f"{'Set' if arguments.pool else 'Remove'} the pool of Service addresses",
    phases=phases,
    needs=concurrency.LABEL,
    admission=Admission(check=check),
    preview=Preview(
        warnings=lambda arguments, coordinator: tuple(_on_link_warnings(arguments, coordinator)),
        live_warnings=lambda arguments, coordinator: writes.plan_warnings(
            coordinator, _api_writes(arguments, coordinator)
        ),
        consequences=consequences,
    ),
)
