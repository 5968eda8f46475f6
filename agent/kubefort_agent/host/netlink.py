"""Routes: what the kernel has, and changes of our own ones."""

from __future__ import annotations

import ipaddress
from collections.abc import Iterator
from pathlib import Path
from typing import NamedTuple

from kubefort.errors import KubefortError, Unavailable

from kubefort_agent.host.child import Child

_RTF_OWN = 0x80000000 | 0x00100000
"""A route to the host itself: to an address of its own (RTF_LOCAL), or to an anycast one (linux/ipv6_route.h)."""

_RTF_ADVERTISED = 0x00010000 | 0x00040000
"""RTF_DEFAULT and RTF_ADDRCONF."""


class Entry(NamedTuple):
    """A route of the kernel's; `gateway` is "" where the network is the device's own."""

    device: str
    network: ipaddress.IPv4Network | ipaddress.IPv6Network
    gateway: str
    flags: int


def table(root: Path = Path("/")) -> Iterator[Entry]:
    """/proc/net/route, where addresses are little-endian, and ipv6_route; all of it hexadecimal."""
    for line in _lines(root / "proc/net/route")[1:]:
        device, network, gateway, flags, _, _, _, mask, *_ = line.split()
        found = ipaddress.IPv4Network((_ipv4(network), str(_ipv4(mask))), strict=False)
        yield Entry(device, found, str(_ipv4(gateway)) if int(gateway, 16) else "", int(flags, 16))
    for line in _lines(root / "proc/net/ipv6_route"):
        network, length, _, _, gateway, _, _, _, flags, device = line.split()
        via = str(ipaddress.IPv6Address(int(gateway, 16))) if int(gateway, 16) else ""
        yield Entry(device, ipaddress.IPv6Network((int(network, 16), int(length, 16))), via, int(flags, 16))


def kernel_routes(root: Path = Path("/")) -> set[tuple[str, str]]:
    """(destination, gateway) of the routes that have a gateway."""
    return {(str(route.network), route.gateway) for route in table(root) if route.gateway}


def host_networks(root: Path) -> set[str]:
    """Every destination that the host has a route to; default routes, IPv6's own and link-local ones are left out."""
    routes = (route for route in table(root) if route.network.prefixlen and not route.flags & _RTF_OWN)
    return {str(each.network) for each in routes if not (each.network.is_link_local or each.network.is_multicast)}


def advertised_defaults(root: Path) -> set[str]:
    """Devices with an IPv6 default route that the kernel has from a router's advertisement."""
    defaults = (route for route in table(root) if not route.network.prefixlen)
    return {route.device for route in defaults if route.flags & _RTF_ADVERTISED == _RTF_ADVERTISED}


def interface_of(address: str, root: Path) -> str:
    """The interface whose network holds the address. Raises Unavailable when there is none (yet)."""
    wanted = ipaddress.ip_address(address)
    if wanted.version == 6:
        rows = (line.split() for line in _lines(root / "proc/net/if_inet6"))
        found = [row[-1] for row in rows if int(row[0], 16) == int(wanted)]
    else:
        direct = (route for route in table(root) if not route.gateway and wanted in route.network)
        found = [route.device for route in sorted(direct, key=lambda route: -route.network.prefixlen)]
    if not found:
        raise Unavailable(
            f"no interface of this host has a network with {address}", "set vip.interface in cluster.yaml"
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
    """Changes through netlink, made by a child (netlink_child).

    The kernel's routes are remembered until `forget` or a change: every route of ours asks for all of them.
    """

    def __init__(self) -> None:
        self._child = Child("kubefort_agent.host.netlink_child", timeout=30.0)
        self._known: set[tuple[str, str]] | None = None

    def clear_cache(self) -> None:
        self._known = None

    def known(self, root: Path) -> set[tuple[str, str]]:
        """What `kernel_routes` found."""
        if self._known is None:
            self._known = kernel_routes(root)
        return self._known

    async def replace(self, destination: str, via: str) -> None:
        await self._change("replace", destination, via)

    async def remove(self, destination: str) -> None:
        """Remove our route, wherever it leads; one that is gone, or another's, is left."""
        await self._change("del", destination)

    async def remove_link(self, name: str) -> None:
        """Remove a network device, if there is one of that name."""
        await self._change("unlink", name)

    async def _change(self, command: str, target: str, via: str = "") -> None:
        why_not = await self._child.ask((command, target, via))
        self.clear_cache()
        if why_not:
            raise KubefortError(why_not)
