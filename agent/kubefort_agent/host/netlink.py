"""Read the kernel's routing table and change Kubefort's routes."""

from __future__ import annotations

import ipaddress
import os
from collections.abc import Iterable, Iterator, Mapping
from pathlib import Path
from typing import NamedTuple

from kubefort.errors import KubefortError, Unavailable
from kubefort.model.routes import pack_network

from kubefort_agent.host import route_socket
from kubefort_agent.host.child import Child

_RTF_OWN = 0x80000000 | 0x00100000
"""A route to the host itself: to an address of its own (RTF_LOCAL), or to an anycast one (linux/ipv6_route.h)."""

_RTF_ADVERTISED = 0x00010000 | 0x00040000
"""RTF_DEFAULT and RTF_ADDRCONF."""


class Entry(NamedTuple):
    """A kernel route. `gateway` is empty for a directly connected network."""

    device: str
    network: ipaddress.IPv4Network | ipaddress.IPv6Network
    gateway: str
    flags: int

    @property
    def is_default(self) -> bool:
        """Whether the route is wider than any real network. VPNs split the default route, as in 0.0.0.0/1 or ::/3."""
        return self.network.prefixlen < 8


def table(root: Path = Path("/"), *, skip_next_hops: bool = False) -> Iterator[Entry]:
    """Yield the routes in /proc/net/route (hexadecimal, little-endian) and /proc/net/ipv6_route (hexadecimal).

    `skip_next_hops` leaves out the routes with a gateway, of which a large cluster has thousands.
    """
    for line in _lines(root / "proc/net/route")[1:]:
        device, network, gateway, flags, _, _, _, mask, *_ = line.split()
        if not (skip_next_hops and int(gateway, 16)):
            found = ipaddress.IPv4Network((_ipv4(network), str(_ipv4(mask))), strict=False)
            yield Entry(device, found, str(_ipv4(gateway)) if int(gateway, 16) else "", int(flags, 16))
    for line in _lines(root / "proc/net/ipv6_route"):
        network, length, _, _, gateway, _, _, _, flags, device = line.split()
        if not (skip_next_hops and int(gateway, 16)):
            via = str(ipaddress.IPv6Address(int(gateway, 16))) if int(gateway, 16) else ""
            yield Entry(device, ipaddress.IPv6Network((int(network, 16), int(length, 16))), via, int(flags, 16))


def is_within(destination: bytes, subnets: Iterable[bytes]) -> bool:
    """Return whether a destination is a part of one of the subnets. For the format, see `route_socket`."""
    for subnet in subnets:
        if len(subnet) == len(destination) and destination[-1] >= subnet[-1]:
            differing = int.from_bytes(destination, "big") ^ int.from_bytes(subnet, "big")
            if not differing >> 8 * len(subnet) - subnet[-1]:
                return True
    return False


def host_networks(root: Path) -> dict[str, bool]:
    """Return destination → whether it is directly connected. Omits default, local, link-local and multicast routes."""
    found: dict[str, bool] = {}
    for each in table(root):
        if not (each.is_default or each.flags & _RTF_OWN or each.network.is_link_local or each.network.is_multicast):
            found[str(each.network)] = found.get(str(each.network)) or not each.gateway
    return found


def advertised_defaults(root: Path) -> set[str]:
    """Return the devices whose IPv6 default route comes from a router advertisement."""
    defaults = (route for route in table(root) if not route.network.prefixlen)
    return {route.device for route in defaults if route.flags & _RTF_ADVERTISED == _RTF_ADVERTISED}


def interface_of(address: str, root: Path) -> str:
    """Return the interface whose subnet contains the address. Raises Unavailable if there is none yet."""
    wanted = ipaddress.ip_address(address)
    if wanted.version == 6:
        rows = (line.split() for line in _lines(root / "proc/net/if_inet6"))
        found = [row[-1] for row in rows if int(row[0], 16) == int(wanted)]
    else:
        direct = (route for route in table(root, skip_next_hops=True) if wanted in route.network)
        found = [route.device for route in sorted(direct, key=lambda route: -route.network.prefixlen)]
    if not found:
        raise Unavailable(
            f"no interface on this host has a subnet that contains {address}", "set vip.interface in cluster.yaml"
        )
    return found[0]


def _lines(path: Path) -> list[str]:
    try:
        return path.read_text().splitlines()
    except OSError:
        return []


def _ipv4(hexadecimal: str) -> ipaddress.IPv4Address:
    return ipaddress.IPv4Address(bytes.fromhex(hexadecimal)[::-1])


class Routes:
    """Reads and changes the kernel's routes, and removes devices in a child process (netlink_child)."""

    def __init__(self) -> None:
        self._child = Child("kubefort_agent.host.netlink_child", timeout=30.0)

    def read(self) -> list[route_socket.KernelRoute]:
        """See `route_socket.read`."""
        return route_socket.read()

    def change(self, routes: Mapping[bytes, bytes]) -> dict[bytes, int]:
        """See `route_socket.change`."""
        return route_socket.change(routes)

    def remove(self, subnet: str) -> None:
        """Remove Kubefort's routes to a subnet and to its parts. Other routes are kept."""
        subnets = (pack_network(subnet),)
        own = {each.destination: b"" for each in self.read() if each.is_own and is_within(each.destination, subnets)}
        for code in self.change(own).values():
            raise KubefortError(f"cannot remove the routes to {subnet}: {os.strerror(code)}")

    async def remove_link(self, name: str) -> None:
        """Remove a network device if it exists."""
        if error := await self._child.ask(name):
            raise KubefortError(error)
