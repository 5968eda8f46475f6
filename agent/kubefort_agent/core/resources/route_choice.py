"""Decide which hosts need the tunnel. Addresses and subnets are packed (see kubefort_agent.system.network.routes).

A direct route hands a pod's packet to the other host's MAC address. A subnet mask does not show whether that works, so
the kernel is asked for its route from the advertise address, and a probe looks for routers that the route does not show
(kubefort_agent.system.network.neighbors).
"""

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
    def find(cls, routes: Routes, own_addresses: Sequence[bytes], host_addresses: Collection[bytes]) -> Reach:
        """Classify the addresses of other hosts by the kernel's routes to them. Sends no packet. Raises Unavailable.

        `own_addresses` are this host's advertise address, and then its address in the other IP family.
        """
        reach = cls()
        device_names = assigned()
        for own_address in own_addresses:
            # An address that is missing, as before its device is created at boot, does not make a neighbor remote.
            if own_address not in device_names:
                continue
            own_device = routes.device(device_names[own_address])
            if own_device is None:
                continue
            if own_address == own_addresses[0] and own_device.is_loopback:
                reach.is_on_loopback = True
            same_family = [address for address in host_addresses if len(address) == len(own_address)]
            reach._classify(routes, own_address, own_device, same_family)
        return reach

    def _classify(self, routes: Routes, own_address: bytes, own_device: Device, addresses: Sequence[bytes]) -> None:
        """Add `addresses` to `direct` or `remote`, as seen from `own_address`, which is on `own_device`."""
        matches = routes.lookup(own_address, addresses)
        if not own_device.is_up:
            # While the device is down, the default route of another link matches the neighbors. Ignore that route.
            matches = {address: match for address, match in matches.items() if own_device in match.devices}
        self.matches |= matches

        # Read the host's addresses at most once, and not at all if all hosts are on one subnet.
        local_addresses = functools.cache(lambda: assigned(with_subnet=True))
        is_direct = {match: _is_direct(match, own_address, local_addresses) for match in set(matches.values())}
        for address, match in matches.items():
            if is_direct[match]:
                self.direct[address] = own_address
        self.remote |= matches.keys() - self.direct.keys()

        # Routers withdraw the route to a host that is down. That must not cause an error, so in a routed network
        # an address without any route counts as remote.
        is_routed_network = not own_device.has_neighbors or (own_device.is_up and not all(is_direct.values()))
        if is_routed_network:
            self.remote |= set(addresses) - matches.keys()

    def is_remote(self, *addresses: bytes, default: bool) -> bool:
        """Return whether one of a host's addresses needs the tunnel, or `default` if that is unknown."""
        if any(address in self.remote for address in addresses):
            return True
        if all(address in self.direct for address in addresses):
            return False
        return default

    def mtu(self, addresses: Collection[bytes]) -> int:
        """Return the smallest MTU of the routes to these addresses, or 0 if there is no route."""
        return min((self.matches[address].mtu for address in addresses if address in self.matches), default=0)


def _is_direct(match: Match, own_address: bytes, local_addresses: Callable[[], Collection[bytes]]) -> bool:
    """Return whether the hosts that a kernel route leads to are neighbors of `own_address`."""
    if not match.is_on_link:
        return False
    if _is_in_subnet(own_address, match.subnet):
        return True
    # A host on the subnet of another local address sees `own_address` behind a router, and both ends must decide
    # alike. `local_addresses` has no virtual IPs, because the routes must not change when one moves.
    return not any(_is_in_subnet(address, match.subnet) for address in local_addresses())


def _is_in_subnet(address: bytes, subnet: bytes) -> bool:
    full_prefix_length = 8 * len(address)
    return is_within(address + bytes([full_prefix_length]), (subnet,))


def pack(address: str) -> bytes:
    """Return a valid address in the kernel's format."""
    return socket.inet_pton(socket.AF_INET6 if ":" in address else socket.AF_INET, address)
