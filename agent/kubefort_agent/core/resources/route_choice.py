"""Decide which hosts need the tunnel. Addresses and subnets are packed (see kubefort_agent.system.network.routes).

A direct route hands a pod's packet to the other host's MAC address. A subnet mask does not show whether that works, so
the kernel is asked for its route from the advertise address, and a probe looks for routers that the route does not show
(kubefort_agent.system.network.neighbors).
"""

from __future__ import annotations

import functools
import socket
from collections.abc import Callable, Collection, Sequence
from dataclasses import dataclass, field

from kubefort_agent.system.network.interfaces import assigned
from kubefort_agent.system.network.routes import Device, Match, Routes, is_within


@dataclass
class Reach:
    """What the host's routes show about the way to other hosts. An address in neither set is unknown.

    Attributes:
        direct: The addresses on a link of this host → the host's own address of that IP family.
        remote: The addresses that only the tunnel can reach.
        matches: The kernel's route to each address that has one.
        is_on_loopback: Whether the advertise address is on `lo`, so that it is not the address of any uplink.
    """

    direct: dict[bytes, bytes] = field(default_factory=dict)
    remote: set[bytes] = field(default_factory=set)
    matches: dict[bytes, Match] = field(default_factory=dict)
    is_on_loopback: bool = False

    @classmethod
    def find(cls, routes: Routes, own: Sequence[bytes], others: Collection[bytes]) -> Reach:
        """Examine the host, which advertises the addresses `own`. Sends no packet. Raises Unavailable."""
        reach = cls()
        local = assigned()
        for address in own:
            # An address that is missing, as before its device is created at boot, does not make a neighbor remote.
            if address in local and (home := routes.device(local[address])):
                reach.is_on_loopback |= address == own[0] and home.is_loopback
                reach._add(routes, address, home, [each for each in others if len(each) == len(address)])
        return reach

    def _add(self, routes: Routes, own: bytes, home: Device, others: Sequence[bytes]) -> None:
        found = routes.lookup(own, others)
        if not home.is_up:  # meanwhile, the default route of another link matches the neighbors
            found = {address: match for address, match in found.items() if home in match.devices}
        local = functools.cache(lambda: assigned(with_subnet=True))  # not needed on one subnet
        is_direct = {match: _is_direct(match, own, local) for match in set(found.values())}
        self.matches |= found
        self.direct |= {address: own for address, match in found.items() if is_direct[match]}
        self.remote |= found.keys() - self.direct.keys()
        # Routers withdraw the route to a host that is down. That host is no neighbor, and must not cause an error.
        if not home.has_neighbors or (home.is_up and not all(is_direct.values())):
            self.remote |= set(others) - found.keys()

    def is_remote(self, *addresses: bytes, default: bool) -> bool:
        """Return whether one of a host's addresses needs the tunnel, or `default` if that is unknown."""
        if not self.remote.isdisjoint(addresses):
            return True
        return default and not all(address in self.direct for address in addresses)

    def mtu(self, addresses: Collection[bytes]) -> int:
        """Return the smallest MTU of the routes to these addresses, or 0 if there is no route."""
        return min((self.matches[address].mtu for address in addresses if address in self.matches), default=0)


def _is_direct(match: Match, own: bytes, local: Callable[[], Collection[bytes]]) -> bool:
    """Both ends must decide alike, and a host on the subnet of another local address sees `own` behind a router.

    A virtual IP is no such address: the routes must not change when it moves.
    """
    return match.is_on_link and (is_on(own, match.subnet) or not any(is_on(each, match.subnet) for each in local()))


def is_on(address: bytes, subnet: bytes) -> bool:
    """Return whether an address is in a subnet."""
    return is_within(address + bytes((8 * len(address),)), (subnet,))


def pack(address: str) -> bytes:
    """Return a valid address in the kernel's format."""
    return socket.inet_pton(socket.AF_INET6 if ":" in address else socket.AF_INET, address)
