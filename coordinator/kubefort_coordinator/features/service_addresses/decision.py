"""Decide on the addresses and their nodes, store the result, and publish it to the nodes that it concerns."""

from __future__ import annotations

import functools
import ipaddress
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping

from kubefort.errors import InvalidInput
from kubefort.model.network.bgp import peers_of
from kubefort.model.network.service_addresses import (
    ALL_NETWORKS,
    MAX_ANNOUNCERS,
    MAX_CANDIDATES,
    ServiceAddress,
    ServiceLoadBalancer,
    in_pool,
    pool_of,
)
from kubefort.model.settings.cluster import CONTROL_PLANE
from msgspec.structs import replace

from kubefort_coordinator.core.context import Coordinator
from kubefort_coordinator.core.desired.render import second_address
from kubefort_coordinator.core.desired.service_addresses import by_node, in_term
from kubefort_coordinator.core.state.records.documents import HostRecord, ServicesRecord
from kubefort_coordinator.features.service_addresses import holders
from kubefort_coordinator.features.service_addresses.allocation import allocate
from kubefort_coordinator.features.service_addresses.client import Endpoints, LoadBalancerService, NodeState
from kubefort_coordinator.features.service_addresses.placement import Demand, EligibleNode, place, spread
from kubefort_coordinator.features.service_addresses.progress import Lapse, ServiceProgress

_ZONE = "topology.kubernetes.io/zone"


def require_no_host_address(
    coordinator: Coordinator, pool: ServiceLoadBalancer | None, old: ServiceLoadBalancer | None = None
) -> None:
    """Raise InvalidInput if a valid pool gains an address of a host. With IPVS, hosts have those of the `old` pool."""
    for host in coordinator.records.hosts():
        for address in (host.address, *host.facts.addresses):
            if in_pool(pool, address) and not in_pool(old, address):
                raise InvalidInput(
                    f"serviceLoadBalancer: {address} is an address of host {host.name}",
                    "choose unused addresses and re-run the command",
                )


def decide(
    coordinator: Coordinator,
    services: Mapping[str, LoadBalancerService],
    nodes: Mapping[str, NodeState],
    endpoints: Mapping[str, Endpoints],
) -> dict[str, tuple[str, ...]]:
    """Run one pass, and return Service → the addresses that its status must list.

    `endpoints` has the endpoints of each Local Service. If it lacks one, they are not known yet.
    """
    record = coordinator.records.require_cluster()
    hosts = coordinator.records.hosts()
    pool = record.cluster.service_load_balancer
    old = {e.address: e for e in coordinator.records.service_addresses()}
    reserved = {address for host in hosts for address in (host.address, second_address(record.cluster, host) or "")}
    allocation = allocate(pool, services.values(), {each.address: each.service for each in old.values()}, reserved)
    owners = {each: allocation.owners[each][0] for addresses in allocation.addresses.values() for each in addresses}
    routed = {each for each in owners if (found := pool_of(pool, each)) and found.mode == "bgp"}
    old = {address: entry for address, entry in old.items() if entry.bgp == (address in routed)}
    before = {each: old.get(each) or ServiceAddress(each, owners[each].key, bgp=each in routed) for each in owners}
    trusted = {host.address: host for host in hosts if host.stage == "node" and host.key_hashes and not host.leaving}
    reports = holders.Reports(coordinator)
    new = list[ServiceAddress]()
    _track_lapses(coordinator, trusted.values(), nodes, by_node(old.values()))
    peers = _peers(coordinator, trusted.values() if routed else ())
    members = list(_members(coordinator, trusted, nodes, reports, peers))
    in_network = _networks(coordinator, members)
    with_peer = {
        ipv6: frozenset(n for n in peers for each in peers[n] if (":" in each) == ipv6) for ipv6 in (False, True)
    }
    demands = [
        _demand(
            before[address],
            with_peer[":" in address] if address in routed else in_network(address),
            endpoints[owner.key] if owner.local else None,
        )
        for address, owner in owners.items()
        if not owner.local or owner.key in endpoints
    ]
    placed = place(members, [demand for demand in demands if demand.address not in routed])
    placed |= spread(members, [demand for demand in demands if demand.address in routed])
    staying = {member.address for member in members if member.ready and not member.leaving}
    for address, owner in owners.items():
        entry = replace(
            before[address],
            service=owner.key,
            shared_with=tuple(sorted(each.key for each in allocation.owners[address][1:])),
            health_check_node_port=owner.health_check_node_port,
        )
        candidates = placed.get(address, entry.candidates)
        if changed := candidates != entry.candidates or address not in old:
            coordinator.memory(ServiceProgress).changed[address] = coordinator.monotonic()
        if entry.bgp:
            dropped = (node for node in (*entry.candidates, *entry.draining) if node in trusted)
            last = (*entry.candidates, *entry.draining) if changed else entry.peers
            gone = tuple(node for node in last if node in trusted and node not in candidates)
            new.append(_with_announcers(replace(entry, candidates=candidates, peers=gone), dropped, reports))
            continue
        if changed:
            # The time keeps the revision rising if the address was free in between, or the state was restored.
            entry = replace(entry, revision=max(entry.revision + 1, int(coordinator.clock())))
        # The holder forwards connections only to a node that shares the address, and they can last for days.
        holder = reports.holder(entry)
        former = holder if holder and candidates != entry.candidates and holder not in candidates[:1] else entry.former
        former = former if former in staying else ""
        settling = holders.is_settling(coordinator, address)
        dropped = (node for node in (*entry.candidates, *entry.draining) if node in trusted and node not in candidates)
        draining = [node for node in dropped if settling or node == former or reports.may_use(node, address)]
        if len(draining) > MAX_CANDIDATES:
            draining.sort(key=lambda node: not (node == former or reports.may_use(node, address)))
        new.append(replace(entry, candidates=candidates, draining=tuple(draining[:MAX_CANDIDATES]), former=former))
    # After a restore, the hosts keep their own addresses until the term is stored. That needs the nodes of all of them.
    complete = len(demands) == len(owners)
    stored = coordinator.records.services()
    term = record.term if complete or stored is None else stored.term
    _store(coordinator, ServicesRecord(tuple(sorted(new, key=_order)), term), hosts)
    progress = coordinator.memory(ServiceProgress)
    progress.pool = pool
    progress.problems = tuple(allocation.problems)
    progress.changed = {address: time for address, time in progress.changed.items() if address in owners}
    if complete:
        progress.leaving = frozenset(host.name for host in hosts if host.cordon is not None)
    return allocation.addresses


def _with_announcers(entry: ServiceAddress, former: Iterable[str], reports: holders.Reports) -> ServiceAddress:
    """Let former announcers keep their route, as the last resort, until a new one is there."""
    if not entry.candidates or any(each.holds(entry) for each in reports.of(*entry.candidates)):
        return replace(entry, draining=())
    draining = [node for node in former if node not in entry.candidates and reports.may_use(node, entry.address)]
    return replace(entry, draining=tuple(draining[:MAX_ANNOUNCERS]))


def _peers(coordinator: Coordinator, hosts: Iterable[HostRecord]) -> dict[str, tuple[str, ...]]:
    """Return host name → the addresses of its BGP peers. Matching 5,000 hosts is too slow to repeat in each pass."""
    settings = coordinator.records.require_cluster().cluster.bgp
    known = {}
    for host in hosts:
        entry = coordinator.memory(ServiceProgress).peers.get(host.name)
        if entry is None or entry[0] is not settings or entry[1] != host.labels:
            entry = settings, host.labels, tuple(peer.address for peer in peers_of(settings, host))
        known[host.name] = entry
    coordinator.memory(ServiceProgress).peers = known
    return {name: addresses for name, (_, _, addresses) in known.items()}


def _order(entry: ServiceAddress) -> tuple[bool, int, str]:
    return ":" in entry.address, len(entry.address), entry.address


def _demand(entry: ServiceAddress, in_network: frozenset[str] | None, endpoints: Endpoints | None) -> Demand:
    if endpoints is None:
        return Demand(entry.address, entry.candidates, in_network)
    nodes = endpoints.ready if in_network is None else endpoints.ready & in_network
    return Demand(entry.address, entry.candidates, nodes, endpoints.unready)


def _networks(coordinator: Coordinator, members: Iterable[EligibleNode]) -> Callable[[str], frozenset[str] | None]:
    """Return a function from an address to the names of the nodes that are in its network, or have not said.

    Its result is None if there are none. Any nodes are the candidates then, and report why they cannot hold it.
    """
    groups: dict[tuple[str, ...], list[str]] = {}
    for member in members:
        status = coordinator.sessions.session(member.name).status
        networks = status.service_networks if status else None
        groups.setdefault(ALL_NETWORKS if networks is None else networks, []).append(member.name)
    parsed = {group: [ipaddress.ip_network(each) for each in group] for group in groups}

    @functools.cache
    def names(*chosen: tuple[str, ...]) -> frozenset[str] | None:
        return frozenset(name for group in chosen for name in groups[group]) or None

    def in_network(text: str) -> frozenset[str] | None:
        address = ipaddress.ip_address(text)
        return names(*(group for group in groups if any(address in each for each in parsed[group])))

    return in_network


def _track_lapses(
    coordinator: Coordinator, hosts: Iterable[HostRecord], nodes: Mapping[str, NodeState], in_use: Collection[str]
) -> None:
    """Follow each node with addresses from when it is not Ready until it has been Ready for the grace period."""
    pool = coordinator.records.require_cluster().cluster.service_load_balancer
    now = coordinator.monotonic()
    until = now + (pool.node_grace_seconds if pool else 0)
    # If no node is Ready, the fault is the API's. The first node that recovers is no better than the others.
    none_ready = not any(each.ready for each in nodes.values())
    lapses: dict[str, Lapse] = {}
    for host in hosts:
        node = nodes.get(host.name)
        lapse = coordinator.memory(ServiceProgress).lapses.get(host.name)
        if node is None or host.cordon is not None or (lapse is None and (node.ready or host.address not in in_use)):
            continue
        if lapse is None or lapse.ready != node.ready or none_ready:
            lapse = Lapse(node.ready, until)
        if not lapse.ready or now < lapse.until:
            lapses[host.name] = lapse
    coordinator.memory(ServiceProgress).lapses = lapses


def _members(
    coordinator: Coordinator,
    hosts: Mapping[str, HostRecord],
    nodes: Mapping[str, NodeState],
    reports: holders.Reports,
    peers: Mapping[str, tuple[str, ...]],
) -> Iterator[EligibleNode]:
    now = coordinator.clock()
    silent = {node for each in reports.by_node.values() for node in each.silent_peers}
    for host in hosts.values():
        node = nodes.get(host.name, NodeState())
        lapse = coordinator.memory(ServiceProgress).lapses.get(host.name)
        if host.role == CONTROL_PLANE or not node.excluded:
            connected = coordinator.sessions.session(host.name).connections > 0
            reachable = connected and host.paused_until <= now and not coordinator.terms.diverged_fields(host.name)
            # A node that its peers no longer hear is down, and not just late with its status.
            excused = lapse is not None and coordinator.monotonic() < lapse.until and host.address not in silent
            ready = node.ready or excused
            steady = reachable and lapse is None
            leaving = host.cordon is not None
            rack = " ".join((host.labels.get(_ZONE, ""), *peers.get(host.name, ())))
            yield EligibleNode(host.name, host.address, ready, steady, node.cordoned, leaving, node.excluded, rack)


def _store(coordinator: Coordinator, record: ServicesRecord, hosts: list[HostRecord]) -> None:
    old = coordinator.records.services()
    if record == old:
        return
    before = by_node(old.addresses if old else ())
    after = by_node(record.addresses)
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
