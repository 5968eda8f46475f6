"""Find the networks of the host and the interfaces that reach them. Bonds and VLANs are ordinary interfaces.

This reads /proc, where a route with a gateway can be skipped without decoding it. A host of a large cluster has
thousands of those, and pyroute2 would decode them all.
"""

import ipaddress
import socket
from collections.abc import Iterable, Iterator
from pathlib import Path
from typing import NamedTuple

import psutil
from kubefort.errors import Unavailable
from kubefort.system.files import text_or_empty

_RTF_TO_THIS_HOST = 0x80000000 | 0x00100000
"""A route to the host itself: to an address of its own (RTF_LOCAL), or to an anycast one (linux/ipv6_route.h)."""

_RTF_ADVERTISED = 0x00010000 | 0x00040000
"""RTF_DEFAULT and RTF_ADDRCONF."""

_IFA_UNUSABLE = 0x01 | 0x08
"""IFA_F_TEMPORARY and IFA_F_DADFAILED (linux/if_addr.h)."""
_IFA_DEPRECATED = 0x20

_SINGLE_ADDRESS = ("255.255.255.255", ":".join(["ffff"] * 8))


class RouteEntry(NamedTuple):
    """A kernel route. `gateway` is None for a directly connected network."""

    device: str
    network: ipaddress.IPv4Network | ipaddress.IPv6Network
    gateway: str | None
    flags: int

    @property
    def is_default(self) -> bool:
        """Whether the route is wider than any real network. VPNs split the default route, as in 0.0.0.0/1 or ::/3."""
        return self.network.prefixlen < 8


def table(root: Path = Path("/"), *, skip_next_hops: bool = False) -> Iterator[RouteEntry]:
    """Yield the routes in /proc/net/route (hexadecimal, little-endian) and /proc/net/ipv6_route (hexadecimal).

    `skip_next_hops` leaves out the routes with a gateway, of which a large cluster has thousands.
    """
    for line in _lines(root / "proc/net/route")[1:]:  # only this file starts with a header line
        device, destination, gateway, flags, _, _, _, mask, *_ = line.split()
        has_gateway = int(gateway, 16) != 0
        if has_gateway and skip_next_hops:
            continue
        yield RouteEntry(
            device=device,
            network=ipaddress.IPv4Network((_ipv4(destination), str(_ipv4(mask))), strict=False),
            gateway=str(_ipv4(gateway)) if has_gateway else None,
            flags=int(flags, 16),
        )
    for line in _lines(root / "proc/net/ipv6_route"):
        destination, prefix_length, _, _, gateway, _, _, _, flags, device = line.split()
        has_gateway = int(gateway, 16) != 0
        if has_gateway and skip_next_hops:
            continue
        yield RouteEntry(
            device=device,
            network=ipaddress.IPv6Network((int(destination, 16), int(prefix_length, 16))),
            gateway=str(ipaddress.IPv6Address(int(gateway, 16))) if has_gateway else None,
            flags=int(flags, 16),
        )


def host_networks(root: Path) -> dict[str, bool]:
    """Return destination → whether it is directly connected. Omits default, local, link-local and multicast routes."""
    is_connected: dict[str, bool] = {}
    for route in table(root):
        is_local = route.flags & _RTF_TO_THIS_HOST
        if route.is_default or is_local or route.network.is_link_local or route.network.is_multicast:
            continue
        # A destination can have several routes. One without a gateway is enough.
        destination = str(route.network)
        is_connected[destination] = is_connected.get(destination, False) or route.gateway is None
    return is_connected


def advertised_defaults(root: Path) -> set[str]:
    """Return the devices whose IPv6 default route comes from a router advertisement."""
    defaults = (route for route in table(root) if route.network.prefixlen == 0)
    return {route.device for route in defaults if route.flags & _RTF_ADVERTISED == _RTF_ADVERTISED}


class _Ipv6Assignment(NamedTuple):
    """A line of /proc/net/if_inet6."""

    address: ipaddress.IPv6Address
    flags: int
    device: str


def _ipv6_assignments(root: Path) -> Iterator[_Ipv6Assignment]:
    for line in _lines(root / "proc/net/if_inet6"):
        columns = line.split()
        address = ipaddress.IPv6Address(int(columns[0], 16))
        yield _Ipv6Assignment(address, flags=int(columns[4], 16), device=columns[-1])


def lasting_first(addresses: Iterable[str], advertised: str, root: Path) -> tuple[str, ...]:
    """Sort the host's addresses: `advertised` first, and deprecated ones last. Omit temporary and duplicate ones."""
    flags_by_address = {str(assignment.address): assignment.flags for assignment in _ipv6_assignments(root)}
    ordered: list[str] = []
    deprecated = []
    for address in addresses:
        flags = flags_by_address.get(address, 0)
        if address == advertised:
            ordered.insert(0, address)
        elif flags & _IFA_UNUSABLE:
            continue
        elif flags & _IFA_DEPRECATED:
            deprecated.append(address)
        else:
            ordered.append(address)
    return (*ordered, *deprecated)


def interface_of(address: str, root: Path) -> str:
    """Return the interface whose subnet contains the address. Raises Unavailable if there is none yet."""
    wanted = ipaddress.ip_address(address)
    if wanted.version == 6:
        matches = [assignment for assignment in _ipv6_assignments(root) if int(assignment.address) == int(wanted)]
        devices = [assignment.device for assignment in matches if assignment.device != "lo"]
    else:
        routes = [route for route in table(root, skip_next_hops=True) if wanted in route.network]
        devices = [route.device for route in _smallest_subnet_first(routes)]
    if not devices:
        raise Unavailable(
            f"no interface on this host has a subnet that contains {address}", "set vip.interface in cluster.yaml"
        )
    return devices[0]


def device_with(address: str) -> str | None:
    """Return the interface to which the address is assigned, which can be lo, or None if there is none."""
    return assigned().get(ipaddress.ip_address(address).packed)


def _is_direct(route: RouteEntry) -> bool:
    return not route.gateway and route.device not in ("lo", "*")


def _direct_routes_to(address: str, routes: Iterable[RouteEntry]) -> list[RouteEntry]:
    wanted = ipaddress.ip_address(address)
    return _smallest_subnet_first(route for route in routes if _is_direct(route) and wanted in route.network)


def _smallest_subnet_first(routes: Iterable[RouteEntry]) -> list[RouteEntry]:
    return sorted(routes, key=lambda route: route.network.prefixlen, reverse=True)


def on_subnet_of(address: str, root: Path) -> list[str]:
    """Return the interfaces whose subnet contains the address, the smallest subnet first. A /32 is no subnet."""
    return on_subnets_of([address], root)[0]


def on_subnets_of(addresses: Iterable[str], root: Path) -> list[list[str]]:
    """Return `on_subnet_of` for each address, and read the routing table only once."""
    routes = subnets(root)
    return [[route.device for route in _direct_routes_to(address, routes)] for address in addresses]


def subnets(root: Path) -> list[RouteEntry]:
    """Return the routes to the subnets of the host's interfaces."""
    direct = filter(_is_direct, table(root, skip_next_hops=True))
    return [route for route in direct if not route.is_default and route.network.prefixlen < route.network.max_prefixlen]


def assigned(*, with_subnet: bool = False) -> dict[bytes, str]:
    """Return each of the host's addresses, packed → its interface. Omits IPv6 link-local addresses.

    `with_subnet` also omits a /32 or /128, such as a virtual IP or the address of a Service.
    """
    interfaces = {}
    for label, addresses in psutil.net_if_addrs().items():
        interface = label.partition(":")[0]  # lo:1 is a label of lo
        for address in addresses:
            if address.family not in (socket.AF_INET, socket.AF_INET6):
                continue
            is_link_local = "%" in address.address
            if is_link_local or (with_subnet and address.netmask in _SINGLE_ADDRESS):
                continue
            interfaces[socket.inet_pton(address.family, address.address)] = interface
    return interfaces


def _lines(path: Path) -> list[str]:
    return text_or_empty(path).splitlines()


def _ipv4(hexadecimal: str) -> ipaddress.IPv4Address:
    return ipaddress.IPv4Address(bytes.fromhex(hexadecimal)[::-1])
