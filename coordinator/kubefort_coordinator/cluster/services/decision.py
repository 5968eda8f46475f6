"""Decide on the addresses and their nodes, store the result, and publish it to the nodes that it concerns."""

from __future__ import annotations

from collections.abc import Iterator, Mapping

from kubefort.errors import InvalidInput
from kubefort.model.cluster import CONTROL_PLANE
from kubefort.model.service_addresses import MAX_CANDIDATES, ServiceAddress, ServiceLoadBalancer, in_pool
from msgspec.structs import replace

from kubefort_coordinator.clients.kubernetes.services import NodeState, Service
from kubefort_coordinator.cluster.services import holders
from kubefort_coordinator.cluster.services.allocation import allocate
from kubefort_coordinator.cluster.services.placement import Demand, Member, place
from kubefort_coordinator.context import Coordinator
from kubefort_coordinator.desired.render import second_address
from kubefort_coordinator.desired.service_addresses import by_node, in_term
from kubefort_coordinator.state.records import HostRecord, ServicesRecord


def require_no_host_address(
    coordinator: Coordinator, pool: ServiceLoadBalancer | None, old: ServiceLoadBalancer | None = None
) -> None:
    """Raise InvalidInput if a valid pool gains an address of a host. With IPVS, hosts have those of the `old` pool."""
    for host in coordinator.records.hosts():
        for address in (host.address, *host.facts.addresses):
            if in_pool(pool, address) and not in_pool(old, address):
                raise InvalidInput(
                    f"serviceLoadBalancer.addresses: {address} is an address of host {host.name}",
                    "choose unused addresses and re-run the command",
                )


def decide(
    coordinator: Coordinator,
    services: Mapping[str, Service],
    nodes: Mapping[str, NodeState],
    endpoints: Mapping[str, frozenset[str]],
) -> dict[str, tuple[str, ...]]:
    """Run one pass, and return Service → the addresses that its status must list.

    `endpoints` has the nodes with a ready endpoint for each Local Service. If it lacks one, they are not known yet.
    """
    record, hosts = coordinator.records.require_cluster(), coordinator.records.hosts()
    pool, old = record.cluster.service_load_balancer, {e.address: e for e in coordinator.records.service_addresses()}
    reserved = {address for host in hosts for address in (host.address, second_address(record.cluster, host) or "")}
    allocation = allocate(pool, services.values(), {each.address: each.service for each in old.values()}, reserved)
    owners = {address: services[key] for key, addresses in allocation.addresses.items() for address in addresses}
    before = {address: old.get(address) or ServiceAddress(address, owner.key) for address, owner in owners.items()}
    trusted = {host.address: host for host in hosts if host.stage == "node" and host.key_hashes and not host.leaving}
    demands = [
        Demand(address, before[address].candidates, endpoints[owner.key] if owner.local else None)
        for address, owner in owners.items()
        if not owner.local or owner.key in endpoints
    ]
    members = [*_members(coordinator, trusted, nodes)]
    placed, staying = place(members, demands), {each.address for each in members if each.ready and not each.leaving}
    reports, new = holders.Reports(coordinator), list[ServiceAddress]()
    for address, owner in owners.items():
        entry = replace(before[address], service=owner.key, health_check_node_port=owner.health_check_node_port)
        candidates = placed.get(address, entry.candidates)
        if candidates != entry.candidates or address not in old:
            coordinator.services.changed[address] = coordinator.monotonic()
            # The time keeps the revision rising if the address was free in between, or the state was restored.
            entry = replace(entry, revision=max(entry.revision + 1, int(coordinator.clock())))
        # The holder forwards connections only to a node that shares the address, and they can last for days.
        former = entry.candidates[0] if entry.candidates and entry.candidates[:1] != candidates[:1] else entry.former
        former = former if former in staying else ""
        settling = holders.is_settling(coordinator, address)
        dropped = (node for node in (*entry.candidates, *entry.draining) if node in trusted and node not in candidates)
        draining = [node for node in dropped if settling or node == former or reports.may_use(node, address)]
        if len(draining) > MAX_CANDIDATES:
            draining.sort(key=lambda node: not (node == former or reports.may_use(node, address)))
        new.append(replace(entry, candidates=candidates, draining=tuple(draining[:MAX_CANDIDATES]), former=former))
    # After a restore, the hosts keep their own addresses until the term is stored. That needs the nodes of all of them.
    complete, stored = len(demands) == len(owners), coordinator.records.services()
    term = record.term if complete or stored is None else stored.term
    _store(coordinator, ServicesRecord(tuple(sorted(new, key=_order)), term), hosts)
    progress = coordinator.services
    progress.pool, progress.notices = pool, tuple(allocation.notices)
    progress.changed = {address: time for address, time in progress.changed.items() if address in owners}
    if complete:
        progress.leaving = frozenset(host.name for host in hosts if host.cordon is not None)
    return allocation.addresses


def _order(entry: ServiceAddress) -> tuple[bool, int, str]:
    return ":" in entry.address, len(entry.address), entry.address


def _members(
    coordinator: Coordinator, hosts: Mapping[str, HostRecord], nodes: Mapping[str, NodeState]
) -> Iterator[Member]:
    now = coordinator.clock()
    for host in hosts.values():
        node = nodes.get(host.name, NodeState())
        if host.role == CONTROL_PLANE or not node.excluded:
            connected = coordinator.sessions.session(host.name).connections > 0
            reachable = connected and host.paused_until <= now and not coordinator.fencing.diverged_fields(host.name)
            leaving = host.cordon is not None
            yield Member(host.name, host.address, node.ready, reachable, node.cordoned, leaving, node.excluded)


def _store(coordinator: Coordinator, record: ServicesRecord, hosts: list[HostRecord]) -> None:
    old = coordinator.records.services()
    if record == old:
        return
    before, after = by_node(old.addresses if old else ()), by_node(record.addresses)
    concerned = [host.name for host in hosts if before.get(host.address) != after.get(host.address)]
    with coordinator.records.transaction():
        coordinator.records.put_services(record)
        if old is None:
            keys = coordinator.records.require_cluster().service_keys
            keys = replace(keys, signing=in_term(keys.signing, record.term), rotated=coordinator.clock())
            coordinator.pki.ensure_service_key(keys.signing)
            coordinator.publisher.update_cluster(service_keys=keys)
        if concerned:
            coordinator.publisher.publish(only=frozenset(concerned))
    if old is not None and old.term != record.term:  # after a restore, the hosts have kept their own until now
        for host in hosts:
            coordinator.publisher.notifier(host.name).notify()
