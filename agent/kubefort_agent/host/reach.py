"""Decide which hosts are on another subnet. Addresses and subnets are packed (see kubefort_agent.host.routes).

Both ends must decide alike, so the subnet of another of this host's addresses does not count: a host on it sees the
advertise address behind a router. A direct route to a network in which this host has no address does count.
"""

from __future__ import annotations

import ipaddress
import socket
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass, field

import psutil

from kubefort_agent.host import tunnel
from kubefort_agent.host.routes import KernelRoute, is_within

PROBES = 16
"""For how many hosts a route is looked up before the other subnets count as unreachable."""


@dataclass
class Reach:
    """What the host's network shows about the way to other hosts.

    Attributes:
        nearby: The subnets that the host reaches directly.
        is_one_subnet: Whether all other hosts are in them.
        routed: The address lengths of the IP families in which the host has its address, and a route to other subnets.
            A link that is down, or an address that is missing, does not make a neighbor remote.
        mtu: The MTU of the interface that leads from the advertise address to other subnets, or 0.
    """

    nearby: list[bytes]
    is_one_subnet: bool = True
    routed: set[int] = field(default_factory=set)
    mtu: int = 0

    @classmethod
    async def find(cls, own: Sequence[bytes], others: Iterable[bytes], routes: Sequence[KernelRoute]) -> Reach:
        """Examine the host, which has the addresses `own`. On one subnet, `routes` are enough."""
        direct = [each.destination for each in routes if not each.gateway]
        reach = cls([subnet for subnet in direct if any(is_on(each, (subnet,)) for each in own)])
        if not (far := [each for each in others if not is_on(each, reach.nearby)]):
            return reach
        assigned = dict(_addresses())
        for address in filter(assigned.__contains__, own):
            family = [each for each in direct if len(each) == len(address) + 1]
            reach.nearby += [subnet for subnet in family if not any(is_on(each, (subnet,)) for each in assigned)]
            reach.nearby.append(address + bytes((assigned[address],)))  # its route goes with the link
            far = [each for each in far if not is_on(each, reach.nearby)]
            for other in sorted(each for each in far if len(each) == len(address))[:PROBES]:
                if mtu := await tunnel.path_mtu(address, other):
                    reach.routed.add(len(address))
                    reach.mtu = mtu if address == own[0] else reach.mtu
                    break
        reach.is_one_subnet = not far
        return reach

    def is_remote(self, *addresses: bytes, default: bool) -> bool:
        """Return whether one of a host's addresses is on another subnet, or `default` if that is unknown."""
        far = [each for each in addresses if not is_on(each, self.nearby)]
        return bool(far) and (default or any(len(each) in self.routed for each in far))


def is_on(address: bytes, subnets: Iterable[bytes]) -> bool:
    """Return whether an address is in one of the subnets."""
    return is_within(address + bytes((8 * len(address),)), subnets)


def _addresses() -> Iterator[tuple[bytes, int]]:
    """Yield the host's addresses with their prefix lengths."""
    for assigned in psutil.net_if_addrs().values():
        for each in assigned:
            if each.family in (socket.AF_INET, socket.AF_INET6) and each.netmask and "%" not in each.address:
                yield ipaddress.ip_address(each.address).packed, int(ipaddress.ip_address(each.netmask)).bit_count()
