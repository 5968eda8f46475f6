"""Addresses for Services of type LoadBalancer: the pools in cluster.yaml, and what a node is told about them."""

import functools
import ipaddress
from typing import NamedTuple

from msgspec.structs import replace

from kubefort.model.document import Document
from kubefort.model.network.bgp import AddressMode

Address = ipaddress.IPv4Address | ipaddress.IPv6Address

DEFAULT_CLASS = "kubefort.io/vrrp"
ADDRESSES_ANNOTATION = "kubefort.io/load-balancer-ips"
"""Requests addresses for a Service: one for each IP family, separated by a comma."""
SHARING_ANNOTATION = "kubefort.io/allow-shared-ip"
"""Services with the same value may share an address, if their ports differ."""
POOL_ANNOTATION = "kubefort.io/address-pool"
"""Names the pool from which a Service gets its addresses."""
DEFAULT_POOL = "default"
ALL_NETWORKS = ("0.0.0.0/0", "::/0")
MAX_CANDIDATES = 3
MAX_ANNOUNCERS = 8
"""The most nodes that announce one address over BGP. Routers limit the paths of a route, often to 8 or 16."""
MAX_POOLS = 100
MAX_POOL = 4096
"""The most addresses in all pools together. It bounds the coordinator state, a spec, and a host's report."""


class AddressPool(Document, frozen=True):
    """A named pool of addresses for Services of type LoadBalancer."""

    name: str
    """The name by which the annotation `kubefort.io/address-pool` selects the pool."""
    addresses: tuple[str, ...]
    """Unused addresses: ranges (`FIRST-LAST`), CIDRs or single addresses, of either IP family."""
    mode: AddressMode = "layer2"
    """With `layer2`, one node in the network of an address answers for it. With `bgp`, up to 8 nodes announce it."""
    auto_assign: bool = True
    """Whether Services that request neither a pool nor an address get addresses from this pool."""
    interface: str = ""
    """Network interface of a layer 2 pool. If empty, the one whose subnet contains the address."""


class ServiceLoadBalancer(Document, frozen=True):
    """The pools of addresses for Services of type LoadBalancer."""

    addresses: tuple[str, ...] = ()
    """Unused addresses in the network of the nodes: ranges (`FIRST-LAST`), CIDRs or single addresses, of either IP
    family. Short for a layer 2 pool with the name `default`."""
    vrid: int = 52
    """Virtual router ID of the advertisements, from 1 to 255. It must differ from `vip.vrid`."""
    interface: str = ""
    """Network interface for `addresses`. If empty, the one whose subnet contains the address."""
    load_balancer_class: str = DEFAULT_CLASS
    """The `spec.loadBalancerClass` that Kubefort serves."""
    require_class: bool = False
    """Whether Services without a class are left to another load balancer."""
    node_grace_seconds: int = 60
    """How long a node that is not Ready keeps its addresses, and how long it must be Ready again before it gets more.
    From 0 to 3600. A node that is down loses its addresses at once."""
    pools: tuple[AddressPool, ...] = ()
    """Named pools, in the order in which they are used, after `addresses`. At most 4096 addresses in all."""

    @property
    def all_pools(self) -> tuple[AddressPool, ...]:
        """Return the pools in the order of their use: the default pool that `addresses` stands for, then `pools`."""
        if not self.addresses:
            return self.pools
        default_pool = AddressPool(DEFAULT_POOL, self.addresses, interface=self.interface)
        return (default_pool, *self.pools)

    @property
    def named_interface(self) -> str | None:
        """Return the first interface that a pool names, if any. VRRP uses it if a host's own address is on no link."""
        if self.interface:
            return self.interface
        for pool in self.pools:
            if pool.interface:
                return pool.interface
        return None

    def ranges(self, mode: AddressMode | None = None) -> tuple[str, ...]:
        """Return the entries of all pools, or of those with this mode."""
        entries: list[str] = []
        for pool in self.all_pools:
            if mode is None or pool.mode == mode:
                entries += pool.addresses
        return tuple(entries)

    def with_layer2(self, addresses: tuple[str, ...]) -> ServiceLoadBalancer:
        """Return the settings with these addresses in the first layer 2 pool, which is added if there is none."""
        layer2_pools = [pool for pool in self.pools if pool.mode == "layer2"]
        if self.addresses or not layer2_pools:
            # The default pool comes before all others.
            return replace(self, addresses=addresses)
        pools = list(self.pools)
        pools[pools.index(layer2_pools[0])] = replace(layer2_pools[0], addresses=addresses)
        return replace(self, pools=tuple(pools))


class ServiceAddress(Document, frozen=True):
    """One address of a Service, and the nodes that may hold it. Nodes are named by their advertise address.

    Attributes:
        address: Without a prefix length.
        service: As namespace/name.
        shared_with: The other Services that have the address.
        candidates: At most MAX_CANDIDATES nodes, the preferred holder first. If empty, no node may hold the address.
        revision: Rises whenever the candidates change.
        health_check_node_port: kube-proxy's health check for the Service, or 0 unless externalTrafficPolicy is Local.
        draining: Former candidates that may still hold the address or its connections. They hand it over.
        former: The holder before the last move, while it is in service. It stays a candidate or draining.
        bgp: Whether the address is in a BGP pool. All candidates, at most MAX_ANNOUNCERS, then announce it, and
            draining nodes withdraw it gracefully. A node's spec lists only that node.
        peers: For a BGP address, the nodes that may have its connections although they are not listed: those that the
            last change dropped and, in a node's spec, also the other announcers.
    """

    address: str
    service: str
    candidates: tuple[str, ...] = ()
    revision: int = 0
    health_check_node_port: int = 0
    draining: tuple[str, ...] = ()
    former: str = ""
    shared_with: tuple[str, ...] = ()
    bgp: bool = False
    peers: tuple[str, ...] = ()

    @property
    def services(self) -> tuple[str, ...]:
        return (self.service, *self.shared_with)


class AddressRange(NamedTuple):
    """The addresses from `first` to `last`, inclusive."""

    first: Address
    last: Address

    @property
    def size(self) -> int:
        return int(self.last) - int(self.first) + 1

    def includes(self, address: Address) -> bool:
        return address.version == self.first.version and int(self.first) <= int(address) <= int(self.last)

    def overlaps(self, other: AddressRange) -> bool:
        return self.includes(other.first) or other.includes(self.first)


def parse_address(text: str) -> Address:
    """Parse an address that has no zone and is not an IPv4 address in IPv6 form. Raises ValueError."""
    address = ipaddress.ip_address(text.strip())
    if isinstance(address, ipaddress.IPv6Address) and (address.scope_id or address.ipv4_mapped):
        raise ValueError(f"{text!r} has a zone or is an IPv4-mapped address")
    return address


def parse_range(text: str) -> AddressRange:
    """Parse a range, a CIDR or a single address. A CIDR stands for all of its addresses. Raises ValueError."""
    if "/" in text:
        # Parse the address only to reject a zone or an IPv4-mapped address, which ip_network accepts.
        parse_address(text.partition("/")[0])
        network = ipaddress.ip_network(text.strip())
        return AddressRange(network[0], network[-1])
    start, dash, end = text.partition("-")
    first = parse_address(start)
    last = parse_address(end if dash else start)
    if first.version != last.version:
        raise ValueError(f"{text!r} mixes IPv4 and IPv6")
    if int(first) > int(last):
        raise ValueError(f"{text!r} ends before it starts")
    return AddressRange(first, last)


@functools.lru_cache(maxsize=128)
def _parse_ranges(texts: tuple[str, ...]) -> tuple[AddressRange, ...]:
    return tuple(map(parse_range, texts))


def pool_of(settings: ServiceLoadBalancer | None, address: str) -> AddressPool | None:
    """Return the pool that has a valid address, or None."""
    if settings is None:
        return None
    parsed = ipaddress.ip_address(address)
    for pool in settings.all_pools:
        if any(address_range.includes(parsed) for address_range in _parse_ranges(pool.addresses)):
            return pool
    return None


def in_pool(settings: ServiceLoadBalancer | None, address: str) -> bool:
    """Return whether a valid address is in one of the pools."""
    return pool_of(settings, address) is not None


@functools.lru_cache(maxsize=128)
def usable_addresses(texts: tuple[str, ...]) -> tuple[str, ...]:
    """Return the addresses of a valid pool in order, without those that may be a network or broadcast address."""
    usable = []
    for address_range in _parse_ranges(texts):
        for offset in range(address_range.size):
            address = address_range.first + offset
            if not _may_be_reserved(address):
                usable.append(str(address))
    return tuple(usable)


def _may_be_reserved(address: Address) -> bool:
    """Return whether an address ends in .0 or .255, or for IPv6 in 64 zero bits (RFC 4291, 2.6.1)."""
    if address.version == 4:
        return address.packed[-1] in (0, 255)
    return address.packed[-8:] == bytes(8)
