"""Read the kernel's routing table and change Kubefort's routes."""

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
    """A kernel route. `gateway` is empty for a directly connected network."""

    device: str
    network: ipaddress.IPv4Network | ipaddress.IPv6Network
    gateway: str
    flags: int


def table(root: Path = Path("/")) -> Iterator[Entry]:
    """Yield the routes in /proc/net/route (hexadecimal, little-endian) and /proc/net/ipv6_route (hexadecimal)."""
    for line in _lines(root / "proc/net/route")[1:]:
        device, network, gateway, flags, _, _, _, mask, *_ = line.split()
        found = ipaddress.IPv4Network((_ipv4(network), str(_ipv4(mask))), strict=False)
        yield Entry(device, found, str(_ipv4(gateway)) if int(gateway, 16) else "", int(flags, 16))
    for line in _lines(root / "proc/net/ipv6_route"):
        network, length, _, _, gateway, _, _, _, flags, device = line.split()
        via = str(ipaddress.IPv6Address(int(gateway, 16))) if int(gateway, 16) else ""
        yield Entry(device, ipaddress.IPv6Network((int(network, 16), int(length, 16))), via, int(flags, 16))


def kernel_routes(root: Path = Path("/")) -> set[tuple[str, str]]:
    """Return (destination, gateway) for each route that has a gateway."""
    return {(str(route.network), route.gateway) for route in table(root) if route.gateway}


def host_networks(root: Path) -> set[str]:
    """Return the destinations of the host's routes, except default, local IPv6, link-local and multicast routes."""
    routes = (route for route in table(root) if route.network.prefixlen and not route.flags & _RTF_OWN)
    return {str(each.network) for each in routes if not (each.network.is_link_local or each.network.is_multicast)}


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
        direct = (route for route in table(root) if not route.gateway and wanted in route.network)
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
    """Changes routes through netlink, in a child process (netlink_child).

    The routing table is cached until `clear_cache` or a change, because every Route resource reads the whole table.
    """

    def __init__(self) -> None:
        self._child = Child("kubefort_agent.host.netlink_child", timeout=30.0)
        self._known: set[tuple[str, str]] | None = None

    def clear_cache(self) -> None:
        self._known = None

    def known(self, root: Path) -> set[tuple[str, str]]:
        """Return the cached result of `kernel_routes`."""
        if self._known is None:
            self._known = kernel_routes(root)
        return self._known

    async def replace(self, destination: str, via: str) -> None:
        await self._change("replace", destination, via)

    async def remove(self, destination: str) -> None:
        """Remove Kubefort's route to `destination` if it exists, whatever its gateway. Other routes are kept."""
        await self._change("del", destination)

    async def remove_link(self, name: str) -> None:
        """Remove a network device if it exists."""
        await self._change("unlink", name)

    async def _change(self, command: str, target: str, via: str = "") -> None:
        error = await self._child.ask((command, target, via))
        self.clear_cache()
        if error:
            raise KubefortError(error)
