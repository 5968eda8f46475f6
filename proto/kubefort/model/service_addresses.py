"""Addresses for Services of type LoadBalancer: the pool in cluster.yaml, and what a node is told about an address."""

from __future__ import annotations

import functools
import ipaddress
from typing import NamedTuple

from kubefort.model.document import Document

Address = ipaddress.IPv4Address | ipaddress.IPv6Address

DEFAULT_CLASS = "kubefort.io/vrrp"
ADDRESSES_ANNOTATION = "kubefort.io/load-balancer-ips"
"""Requests addresses for a Service: one for each IP family, separated by a comma."""
SHARING_ANNOTATION = "kubefort.io/allow-shared-ip"
"""Services with the same value may share an address, if their ports differ."""
ALL_NETWORKS = ("0.0.0.0/0", "::/0")
MAX_CANDIDATES = 3
MAX_POOL = 4096
"""The most addresses in a pool. It bounds the coordinator state, a spec, and a host's report."""


class ServiceLoadBalancer(Document, frozen=True):
    """The pool of addresses for Services of type LoadBalancer."""

    addresses: tuple[str, ...]
    """Unused addresses in the network of the nodes: ranges (`FIRST-LAST`), CIDRs or single addresses, of either IP
    family. At most 4096 addresses."""
    vrid: int = 52
    """Virtual router ID of the advertisements, from 1 to 255. It must differ from `vip.vrid`."""
    interface: str = ""
    """Network interface. If empty, the one whose subnet contains the address."""
    load_balancer_class: str = DEFAULT_CLASS
    """The `spec.loadBalancerClass` that Kubefort serves."""
    require_class: bool = False
    """Whether Services without a class are left to another load balancer."""
    node_grace_seconds: int = 60
    """How long a node that is not Ready keeps its addresses, and how long it must be Ready again before it gets more.
    From 0 to 3600. A node that is down loses its addresses at once."""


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
    """

    address: str
    service: str
    candidates: tuple[str, ...] = ()
    revision: int = 0
    health_check_node_port: int = 0
    draining: tuple[str, ...] = ()
    former: str = ""
    shared_with: tuple[str, ...] = ()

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
        parse_address(text.partition("/")[0])
        network = ipaddress.ip_network(text.strip())
        return AddressRange(network[0], network[-1])
    start, dash, end = text.partition("-")
    first, last = parse_address(start), parse_address(end if dash else start)
    if first.version != last.version:
        raise ValueError(f"{text!r} mixes IPv4 and IPv6")
    if int(first) > int(last):
        raise ValueError(f"{text!r} ends before it starts")
    return AddressRange(first, last)


@functools.lru_cache(maxsize=2)
def _ranges(texts: tuple[str, ...]) -> tuple[AddressRange, ...]:
    return tuple(map(parse_range, texts))


def in_pool(pool: ServiceLoadBalancer | None, address: str) -> bool:
    """Return whether a valid address is in the pool."""
    if pool is None:
        return False
    parsed = ipaddress.ip_address(address)
    return any(each.includes(parsed) for each in _ranges(pool.addresses))


@functools.lru_cache(maxsize=2)
def usable_addresses(texts: tuple[str, ...]) -> tuple[str, ...]:
    """Return the addresses of a valid pool in order, without those that may be a network or broadcast address.

    Those end in .0 or .255, or for IPv6 in 64 zero bits (RFC 4291, 2.6.1).
    """
    found = (each.first + step for each in _ranges(texts) for step in range(each.size))
    return tuple(
        str(each) for each in found if (int(each) % 256 not in (0, 255) if each.version == 4 else int(each) % 2**64)
    )
