"""Find the networks of the host and the interfaces that reach them. Bonds and VLANs are ordinary interfaces.

This reads /proc, where a route with a gateway can be skipped without decoding it: with 5,000 routes, `subnets` takes
10 ms, and pyroute2 400 ms.
"""

from __future__ import annotations

import ipaddress
import socket
from collections.abc import Iterable, Iterator
from pathlib import Path
from typing import NamedTuple

import psutil
from kubefort.errors import Unavailable
from kubefort.system.files import text_or_empty

_RTF_OWN = 0x80000000 | 0x00100000
"""A route to the host itself: to an address of its own (RTF_LOCAL), or to an anycast one (linux/ipv6_route.h)."""

_RTF_ADVERTISED = 0x00010000 | 0x00040000
"""RTF_DEFAULT and RTF_ADDRCONF."""

_IFA_UNUSABLE = 0x01 | 0x08
_IFA_DEPRECATED = 0x20
"""IFA_F_TEMPORARY and IFA_F_DADFAILED, and IFA_F_DEPRECATED (linux/if_addr.h)."""

_SINGLE_ADDRESS = ("255.255.255.255", ":".join(["ffff"] * 8))


class RouteEntry(NamedTuple):
    """A kernel route. `gateway` is empty for a directly connected network."""

    device: str
    network: ipaddress.IPv4Network | ipaddress.IPv6Network
    gateway: str
    flags: int

    @property
    def is_default(self) -> bool:
        """Whether the route is wider than any real network. VPNs split the default route, as in 0.0.0.0/1 or ::/3."""
        return self.network.prefixlen < 8


def table(root: Path = Path("/"), *, skip_next_hops: bool = False) -> Iterator[RouteEntry]:
    """Yield the routes in /proc/net/route (hexadecimal, little-endian) and /proc/net/ipv6_route (hexadecimal).

    `skip_next_hops` leaves out the routes with a gateway, of which a large cluster has thousands.
    """
    for line in _lines(root / "proc/net/route")[1:]:
        device, network, gateway, flags, _, _, _, mask, *_ = line.split()
        if not (skip_next_hops and int(gateway, 16)):
            found = ipaddress.IPv4Network((_ipv4(network), str(_ipv4(mask))), strict=False)
            yield RouteEntry(device, found, str(_ipv4(gateway)) if int(gateway, 16) else "", int(flags, 16))
    for line in _lines(root / "proc/net/ipv6_route"):
        network, length, _, _, gateway, _, _, _, flags, device = line.split()
        if not (skip_next_hops and int(gateway, 16)):
            via = str(ipaddress.IPv6Address(int(gateway, 16))) if int(gateway, 16) else ""
            yield RouteEntry(device, ipaddress.IPv6Network((int(network, 16), int(length, 16))), via, int(flags, 16))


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


def lasting_first(addresses: Iterable[str], own: str, root: Path) -> tuple[str, ...]:
    """Return the addresses with `own` first, without temporary and duplicate ones, and deprecated ones last."""
    rows = (line.split() for line in _lines(root / "proc/net/if_inet6"))
    flags = {str(ipaddress.IPv6Address(int(row[0], 16))): int(row[4], 16) for row in rows}
    kept = (address for address in addresses if address == own or not flags.get(address, 0) & _IFA_UNUSABLE)
    return tuple(sorted(kept, key=lambda each: (each != own, bool(flags.get(each, 0) & _IFA_DEPRECATED))))


def interface_of(address: str, root: Path) -> str:
    """Return the interface whose subnet contains the address. Raises Unavailable if there is none yet."""
    wanted = ipaddress.ip_address(address)
    if wanted.version == 6:
        rows = (line.split() for line in _lines(root / "proc/net/if_inet6"))
        found = [row[-1] for row in rows if int(row[0], 16) == int(wanted) and row[-1] != "lo"]
    else:
        direct = (route for route in table(root, skip_next_hops=True) if wanted in route.network)
        found = [route.device for route in sorted(direct, key=lambda route: -route.network.prefixlen)]
    if not found:
        raise Unavailable(
            f"no interface on this host has a subnet that contains {address}", "set vip.interface in cluster.yaml"
        )
    return found[0]


def device_with(address: str) -> str:
    """Return the interface to which the address is assigned, which can be lo, or "" if there is none."""
    return assigned().get(ipaddress.ip_address(address).packed, "")


def _is_direct(route: RouteEntry) -> bool:
    return not route.gateway and route.device not in ("lo", "*")


def _direct(address: str, routes: Iterable[RouteEntry]) -> list[RouteEntry]:
    wanted = ipaddress.ip_address(address)
    found = filter(_is_direct, routes)
    return sorted((route for route in found if wanted in route.network), key=lambda route: -route.network.prefixlen)


def on_subnet_of(address: str, root: Path) -> list[str]:
    """Return the interfaces whose subnet contains the address, the smallest subnet first. A /32 is no subnet."""
    return on_subnets_of([address], root)[0]


def on_subnets_of(addresses: Iterable[str], root: Path) -> list[list[str]]:
    """Return `on_subnet_of` for each address, and read the routing table only once."""
    routes = subnets(root)
    return [[route.device for route in _direct(address, routes)] for address in addresses]


def subnets(root: Path) -> list[RouteEntry]:
    """Return the routes to the subnets of the host's interfaces."""
    direct = filter(_is_direct, table(root, skip_next_hops=True))
    return [route for route in direct if not route.is_default and route.network.prefixlen < route.network.max_prefixlen]


def assigned(*, with_subnet: bool = False) -> dict[bytes, str]:
    """Return each of the host's addresses, packed → its interface. Omits IPv6 link-local addresses.

    `with_subnet` also omits a /32 or /128, such as a virtual IP or the address of a Service.
    """
    return {
        socket.inet_pton(address.family, address.address): label.partition(":")[0]
        for label, addresses in psutil.net_if_addrs().items()  # lo:1 is a label
        for address in addresses
        if address.family in (socket.AF_INET, socket.AF_INET6) and "%" not in address.address
        if not (with_subnet and address.netmask in _SINGLE_ADDRESS)
    }


def _lines(path: Path) -> list[str]:
    return text_or_empty(path).splitlines()


def _ipv4(hexadecimal: str) -> ipaddress.IPv4Address:
    return ipaddress.IPv4Address(bytes.fromhex(hexadecimal)[::-1])
