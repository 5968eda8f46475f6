"""Decide on the addresses and their nodes, store the result, and publish it to the nodes that it concerns."""

import ipaddress
from collections.abc import Collection, Iterable, Iterator, Mapping
from dataclasses import dataclass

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
from kubefort.model.settings.cluster import CONTROL_PLANE, Cluster
from msgspec.structs import replace

from kubefort_coordinator.core.context import Coordinator
from kubefort_coordinator.core.desired.render import second_address
from kubefort_coordinator.core.desired.service_addresses import by_node, in_term
from kubefort_coordinator.core.state.records.documents import HostRecord, ServicesRecord
from kubefort_coordinator.features.service_addresses import holders
from kubefort_coordinator.features.service_addresses.allocation import Allocation, allocate
from kubefort_coordinator.features.service_addresses.client import Endpoints, LoadBalancerService, NodeState
from kubefort_coordinator.features.service_addresses.placement import Demand, EligibleNode, place, spread
from kubefort_coordinator.features.service_addresses.progress import CachedPeers, Lapse, ServiceProgress
from kubefort_coordinator.lifecycle.rollout.cordon_record import CORDON

_ZONE = "topology.kubernetes.io/zone"
_Subnets = tuple[str, ...]
"""The subnets of a node, in CIDR notation."""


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
    settings = record.cluster.service_load_balancer

    # Which Service has which address.
    stored_entries = coordinator.records.service_addresses()
    recorded = {entry.address: entry.service for entry in stored_entries}
    allocation = allocate(settings, services.values(), recorded, reserved=_host_addresses(record.cluster, hosts))
    kept_entries = _entries_in_same_mode(stored_entries, allocation, settings)
    entries = _entries_with_owners(allocation, kept_entries, settings)

    # Which nodes get each address.
    # A host is trusted if it is a node, and is neither revoked (it has no keys then) nor being removed.
    trusted = {host.address: host for host in hosts if host.stage == "node" and host.key_hashes and not host.leaving}
    reports = holders.Reports(coordinator)
    _track_lapses(coordinator, trusted.values(), nodes, in_use=by_node(kept_entries.values()))
    uses_bgp = any(entry.bgp for entry in entries)
    peers = _bgp_peers(coordinator, trusted.values() if uses_bgp else ())
    eligible_nodes = list(_eligible_nodes(coordinator, trusted, nodes, reports, peers))
    local_services = {service.key for service in services.values() if service.local}
    local_endpoints = {key: endpoints[key] for key in local_services if key in endpoints}
    # The address of a Local Service keeps its nodes until the endpoints are known.
    placeable = [entry for entry in entries if entry.service not in local_services or entry.service in endpoints]
    candidates = _choose_candidates(coordinator, placeable, eligible_nodes, peers, local_endpoints)

    # How each address gets from its old nodes to the new ones.
    staying = {member.address for member in eligible_nodes if member.ready and not member.leaving}
    handover = _Handover(coordinator, reports, trusted=trusted, staying=staying)
    new_entries = []
    for entry in entries:
        new_candidates = candidates.get(entry.address, entry.candidates)
        new_entries.append(handover.advance(entry, new_candidates, is_new=entry.address not in kept_entries))
    new_entries.sort(key=_address_sort_key)

    # A restore begins a new term, and the hosts keep the addresses that they have until a record with that term is
    # stored. So the old term stays until nodes have been chosen for every address.
    is_complete = len(placeable) == len(entries)
    stored = coordinator.records.services()
    term = record.term if is_complete or stored is None else stored.term
    _store(coordinator, ServicesRecord(tuple(new_entries), term), hosts)

    progress = coordinator.memory(ServiceProgress)
    progress.pool = settings
    progress.problems = tuple(allocation.problems)
    progress.changed = {address: time for address, time in progress.changed.items() if address in allocation.owners}
    if is_complete:
        # Tell the drains of these hosts that other nodes have been chosen for their addresses.
        progress.leaving = frozenset(host.name for host in hosts if CORDON.of(host) is not None)
    return allocation.addresses


def _host_addresses(cluster: Cluster, hosts: Iterable[HostRecord]) -> set[str]:
    """Return the addresses of the hosts in both IP families."""
    addresses = set()
    for host in hosts:
        addresses.add(host.address)
        if other_family := second_address(cluster, host):
            addresses.add(other_family)
    return addresses


def _is_in_bgp_pool(settings: ServiceLoadBalancer | None, address: str) -> bool:
    pool = pool_of(settings, address)
    return pool is not None and pool.mode == "bgp"


def _entries_in_same_mode(
    stored_entries: Iterable[ServiceAddress], allocation: Allocation, settings: ServiceLoadBalancer | None
) -> dict[str, ServiceAddress]:
    """Return the stored entries by address, except those that change between layer 2 and BGP, which start over."""
    kept = {}
    for entry in stored_entries:
        is_bgp_now = entry.address in allocation.owners and _is_in_bgp_pool(settings, entry.address)
        if entry.bgp == is_bgp_now:
            kept[entry.address] = entry
    return kept


def _entries_with_owners(
    allocation: Allocation, kept_entries: Mapping[str, ServiceAddress], settings: ServiceLoadBalancer | None
) -> list[ServiceAddress]:
    """Return an entry for each allocated address, with its new Services and its old nodes, older Services first."""
    entries = {}
    for addresses in allocation.addresses.values():
        for address in addresses:
            if address in entries:
                continue
            owner, *sharers = allocation.owners[address]
            entry = kept_entries.get(address)
            if entry is None:
                entry = ServiceAddress(address, owner.key, bgp=_is_in_bgp_pool(settings, address))
            entries[address] = replace(
                entry,
                service=owner.key,
                shared_with=tuple(sorted(service.key for service in sharers)),
                health_check_node_port=owner.health_check_node_port,
            )
    return list(entries.values())


def _choose_candidates(
    coordinator: Coordinator,
    entries: Iterable[ServiceAddress],
    members: list[EligibleNode],
    peers: Mapping[str, tuple[str, ...]],
    local_endpoints: Mapping[str, Endpoints],
) -> dict[str, tuple[str, ...]]:
    """Return address → its candidates. A BGP address needs a peer of its IP family, a layer 2 address its subnet."""
    subnets = _NodeSubnets(coordinator, members)
    with_ipv4_peer = _nodes_with_peer(peers, ipv6=False)
    with_ipv6_peer = _nodes_with_peer(peers, ipv6=True)

    layer2_demands = []
    bgp_demands = []
    for entry in entries:
        endpoints = local_endpoints.get(entry.service)
        if entry.bgp:
            with_peer = with_ipv6_peer if _is_ipv6(entry.address) else with_ipv4_peer
            bgp_demands.append(_demand(entry, with_peer, endpoints))
        else:
            layer2_demands.append(_demand(entry, subnets.nodes_for(entry.address), endpoints))
    return place(members, layer2_demands) | spread(members, bgp_demands)


def _is_ipv6(address: str) -> bool:
    return ":" in address


def _nodes_with_peer(peers: Mapping[str, tuple[str, ...]], *, ipv6: bool) -> frozenset[str]:
    """Return the names of the nodes that have a BGP peer of one IP family."""
    names = set()
    for name, addresses in peers.items():
        for address in addresses:
            if _is_ipv6(address) == ipv6:
                names.add(name)
    return frozenset(names)


@dataclass(frozen=True)
class _Handover:
    """Gives addresses their new candidates, and keeps the former ones for as long as connections need them.

    Attributes:
        trusted: The advertise addresses of the nodes that may still be given a Service address.
        staying: Those of the nodes that are ready and are not being drained.
    """

    coordinator: Coordinator
    reports: holders.Reports
    trusted: Collection[str]
    staying: Collection[str]

    def advance(self, entry: ServiceAddress, candidates: tuple[str, ...], *, is_new: bool) -> ServiceAddress:
        """Return the entry with these candidates, and note the time if they are a change."""
        has_changed = is_new or candidates != entry.candidates
        if has_changed:
            self.coordinator.memory(ServiceProgress).changed[entry.address] = self.coordinator.monotonic()
        if entry.bgp:
            return self._advance_bgp(entry, candidates, has_changed=has_changed)
        if has_changed:
            # The time keeps the revision rising if the address was free in between, or the state was restored.
            entry = replace(entry, revision=max(entry.revision + 1, int(self.coordinator.clock())))
        return self._advance_layer2(entry, candidates)

    def _dropped(self, nodes: Iterable[str], candidates: tuple[str, ...]) -> list[str]:
        """Return those of `nodes` that are still trusted, but are not among the new candidates."""
        return [node for node in nodes if node in self.trusted and node not in candidates]

    def _advance_bgp(self, entry: ServiceAddress, candidates: tuple[str, ...], *, has_changed: bool) -> ServiceAddress:
        """Return a BGP address with `candidates` as its announcers, and with the former ones that it still needs."""
        dropped = self._dropped((*entry.candidates, *entry.draining), candidates)
        # `peers` are the nodes that the last change dropped. They may still have connections.
        peers = dropped if has_changed else self._dropped(entry.peers, candidates)

        # Former announcers keep their route, as the last resort, until a new announcer has one.
        draining = []
        is_announced = any(report.holds(entry) for report in self.reports.of(*candidates))
        if candidates and not is_announced:
            draining = [node for node in dropped if self.reports.may_use(node, entry.address)]
        return replace(entry, candidates=candidates, peers=tuple(peers), draining=tuple(draining[:MAX_ANNOUNCERS]))

    def _advance_layer2(self, entry: ServiceAddress, candidates: tuple[str, ...]) -> ServiceAddress:
        """Return a layer 2 address with these candidates, and with the former ones that may still have connections."""
        former_holder = self._former_holder(entry, candidates)

        def is_needed(node: str) -> bool:
            return node == former_holder or self.reports.may_use(node, entry.address)

        draining = self._dropped((*entry.candidates, *entry.draining), candidates)
        # Right after a change the reports may be outdated, so all dropped nodes stay.
        if not holders.is_settling(self.coordinator, entry.address):
            draining = [node for node in draining if is_needed(node)]
        if len(draining) > MAX_CANDIDATES:
            # Not all can stay, so put those first that are needed.
            draining.sort(key=is_needed, reverse=True)
        return replace(
            entry, candidates=candidates, draining=tuple(draining[:MAX_CANDIDATES]), former=former_holder or ""
        )

    def _former_holder(self, entry: ServiceAddress, candidates: tuple[str, ...]) -> str | None:
        """Return the node that held the address before its last move, or None if that is no longer in service.

        It must keep sharing the address: the holder forwards connections only to such a node, and they can last days.
        """
        holder = self.reports.holder(entry)
        new_holder = candidates[0] if candidates else None
        moves_now = candidates != entry.candidates and holder is not None and holder != new_holder
        former_holder = holder if moves_now else entry.former
        return former_holder if former_holder in self.staying else None


def _bgp_peers(coordinator: Coordinator, hosts: Iterable[HostRecord]) -> dict[str, tuple[str, ...]]:
    """Return host name → the addresses of its BGP peers. They are cached, because matching 5,000 hosts is slow."""
    settings = coordinator.records.require_cluster().cluster.bgp
    progress = coordinator.memory(ServiceProgress)
    cache = {}
    for host in hosts:
        cached = progress.peers.get(host.name)
        if cached is None or cached.settings is not settings or cached.labels != host.labels:
            addresses = tuple(peer.address for peer in peers_of(settings, host))
            cached = CachedPeers(settings, host.labels, addresses)
        cache[host.name] = cached
    progress.peers = cache
    return {name: cached.addresses for name, cached in cache.items()}


def _address_sort_key(entry: ServiceAddress) -> tuple[bool, int, str]:
    """Sort IPv4 before IPv6, and shorter addresses first, so that 10.0.0.9 precedes 10.0.0.10."""
    return _is_ipv6(entry.address), len(entry.address), entry.address


def _demand(entry: ServiceAddress, reachable: frozenset[str] | None, endpoints: Endpoints | None) -> Demand:
    """Return the demand of an address.

    `reachable` names the nodes that its traffic can arrive at, or is None for all. `endpoints` is set only for a Local
    Service, whose address also needs a node with one of its pods.
    """
    if endpoints is None:
        return Demand(entry.address, entry.candidates, nodes=reachable)
    nodes = endpoints.ready if reachable is None else endpoints.ready & reachable
    return Demand(entry.address, entry.candidates, nodes=nodes, unready=endpoints.unready)


class _NodeSubnets:
    """Finds the nodes that are in the subnet of an address. Nodes with the same subnets are handled as one group."""

    def __init__(self, coordinator: Coordinator, members: Iterable[EligibleNode]) -> None:
        self._names_by_subnets: dict[_Subnets, list[str]] = {}
        for member in members:
            status = coordinator.sessions.session(member.name).status
            # A node that has not reported its subnets may be in any.
            subnets: _Subnets = ALL_NETWORKS
            if status is not None and status.service_networks is not None:
                subnets = status.service_networks
            self._names_by_subnets.setdefault(subnets, []).append(member.name)

        self._networks: dict[_Subnets, list[ipaddress.IPv4Network | ipaddress.IPv6Network]] = {}
        for group in self._names_by_subnets:
            self._networks[group] = [ipaddress.ip_network(subnet) for subnet in group]
        self._names_by_groups: dict[tuple[_Subnets, ...], frozenset[str]] = {}

    def nodes_for(self, address: str) -> frozenset[str] | None:
        """Return the names of the nodes in the subnet of an address.

        Returns None if there are none. Any nodes are the candidates then, and report why they cannot hold it.
        """
        parsed = ipaddress.ip_address(address)
        matching = []
        for group, networks in self._networks.items():
            if any(parsed in network for network in networks):
                matching.append(group)
        if not matching:
            return None

        # Most addresses match the same groups, so each set of names is built only once.
        groups = tuple(matching)
        if groups not in self._names_by_groups:
            names = []
            for group in groups:
                names += self._names_by_subnets[group]
            self._names_by_groups[groups] = frozenset(names)
        return self._names_by_groups[groups]


def _track_lapses(
    coordinator: Coordinator, hosts: Iterable[HostRecord], nodes: Mapping[str, NodeState], in_use: Collection[str]
) -> None:
    """Follow each node with addresses from when it is not Ready until it has been Ready for the grace period.

    Such a period is a lapse, and is kept in `ServiceProgress.lapses`. Each change of the node's readiness starts
    the grace period again. `in_use` has the advertise addresses of the nodes that have Service addresses.
    """
    settings = coordinator.records.require_cluster().cluster.service_load_balancer
    progress = coordinator.memory(ServiceProgress)
    now = coordinator.monotonic()
    grace_s = settings.node_grace_seconds if settings else 0
    # If no node is Ready, the fault is the API's. The first node that recovers is no better than the others.
    none_is_ready = not any(node.ready for node in nodes.values())

    lapses: dict[str, Lapse] = {}
    for host in hosts:
        node = nodes.get(host.name)
        if node is None or CORDON.of(host) is not None:
            continue
        lapse = progress.lapses.get(host.name)
        fails_with_addresses = not node.ready and host.address in in_use
        if lapse is None and not fails_with_addresses:
            continue
        if lapse is None or lapse.ready != node.ready or none_is_ready:
            lapse = Lapse(node.ready, until=now + grace_s)
        has_recovered = lapse.ready and now >= lapse.until
        if not has_recovered:
            lapses[host.name] = lapse
    progress.lapses = lapses


def _eligible_nodes(
    coordinator: Coordinator,
    hosts: Mapping[str, HostRecord],
    nodes: Mapping[str, NodeState],
    reports: holders.Reports,
    peers: Mapping[str, tuple[str, ...]],
) -> Iterator[EligibleNode]:
    """Yield the nodes that may hold addresses, with what decides how suitable each is. `hosts` is keyed by address."""
    now = coordinator.clock()
    lapses = coordinator.memory(ServiceProgress).lapses
    silent_nodes: set[str] = set()
    for report in reports.by_node.values():
        silent_nodes.update(report.silent_peers)

    for host in hosts.values():
        node = nodes.get(host.name, NodeState())
        # An excluded control-plane node remains as a reserve.
        if node.excluded and host.role != CONTROL_PLANE:
            continue
        lapse = lapses.get(host.name)
        is_in_grace_period = lapse is not None and coordinator.monotonic() < lapse.until
        # A node that its peers no longer hear is down, and not just late with its status.
        counts_as_ready = node.ready or (is_in_grace_period and host.address not in silent_nodes)
        is_connected = coordinator.sessions.session(host.name).connections > 0
        applies_new_specs = (
            is_connected and host.paused_until <= now and not coordinator.terms.diverged_fields(host.name)
        )
        # Nodes in the same zone and with the same BGP peers may fail together.
        rack = " ".join((host.node_labels.get(_ZONE, ""), *peers.get(host.name, ())))
        yield EligibleNode(
            name=host.name,
            address=host.address,
            ready=counts_as_ready,
            steady=applies_new_specs and lapse is None,
            cordoned=node.cordoned,
            leaving=CORDON.of(host) is not None,
            reserve=node.excluded,
            rack=rack,
        )


def _store(coordinator: Coordinator, record: ServicesRecord, hosts: list[HostRecord]) -> None:
    """Store the addresses if they have changed, and publish new specs to the hosts whose addresses differ."""
    old = coordinator.records.services()
    if record == old:
        return
    before = by_node(old.addresses if old else ())
    after = by_node(record.addresses)
    affected_hosts = [host.name for host in hosts if before.get(host.address) != after.get(host.address)]
    with coordinator.records.transaction():
        coordinator.records.put_services(record)
        if old is None:
            # The first addresses need a key for their advertisements.
            keys = coordinator.records.require_cluster().service_keys
            keys = replace(keys, signing=in_term(keys.signing, record.term), rotated=coordinator.clock())
            coordinator.pki.ensure_service_key(keys.signing)
            coordinator.publisher.update_cluster(service_keys=keys)
        if affected_hosts:
            coordinator.publisher.publish(only=frozenset(affected_hosts))
    if old is not None and old.term != record.term:
        # After a restore, all hosts have kept their own addresses until now.
        for host in hosts:
            coordinator.publisher.notifier(host.name).notify()
