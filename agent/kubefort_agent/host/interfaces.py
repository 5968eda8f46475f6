"""Find the interfaces through which the host reaches an address directly. Bonds and VLANs are ordinary interfaces."""

from __future__ import annotations

import ipaddress
from collections.abc import Iterable
from pathlib import Path

from kubefort_agent.host.netlink import Entry, table


def _is_direct(route: Entry) -> bool:
    return not route.gateway and route.device not in ("lo", "*")


def _direct(address: str, routes: Iterable[Entry]) -> list[Entry]:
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


def subnets(root: Path) -> list[Entry]:
    """Return the routes to the subnets of the host's interfaces."""
    direct = filter(_is_direct, table(root, skip_next_hops=True))
    return [route for route in direct if not route.is_default and route.network.prefixlen < route.network.max_prefixlen]


def behind_gateway(addresses: Iterable[str], root: Path) -> list[str]:
    """Return the addresses that the host cannot reach directly, and that therefore cannot be a route's next hop."""
    routes = list(table(root, skip_next_hops=True))
    return [address for address in addresses if not _direct(address, routes)]
