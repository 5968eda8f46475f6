"""The addresses of this host, and how long each of them lasts (ip-address(8))."""

from __future__ import annotations

import contextlib
import enum
import ipaddress
import json
import socket
from collections.abc import Iterator, Sequence
from typing import Any, NamedTuple

from kubefort.system.process import CommandFailed, run

SHORT_LIFETIME_S = 10
"""kubefort-vip gives its addresses a lifetime of a few seconds, and keeps renewing them."""

_IPV6_ADDR_PREFERENCES, _PREFER_SRC_PUBLIC = 72, 2  # RFC 5014, linux/in6.h


class AddressSuitability(enum.IntEnum):
    """How suitable an address is as that of a node, the best first."""

    LASTING = 0
    ADDITIONAL = 1
    """Added within the subnet of a lasting address, as keepalived and kube-vip add a virtual IP."""
    TENTATIVE = 2
    DEPRECATED = 3
    TEMPORARY = 4
    DUPLICATE = 5

    @property
    def is_usable(self) -> bool:
        return self < AddressSuitability.TEMPORARY


class Assigned(NamedTuple):
    """A global address of an interface that is up. It is `leased` if it expires unless DHCP or a router renews it."""

    interface: ipaddress.IPv4Interface | ipaddress.IPv6Interface
    device: str
    state: AddressSuitability
    leased: bool

    @property
    def address(self) -> str:
        return str(self.interface.ip)


async def assigned() -> list[Assigned]:
    """Return the addresses in the kernel's order, or nothing if they are unknown."""
    try:
        result = await run("ip", "-json", "address", "show", "scope", "global", "up", timeout=10)
        return [each for link in json.loads(result.stdout or "[]") for each in _of_link(link)]
    except (CommandFailed, ValueError):
        return []


def _of_link(link: dict[str, Any]) -> Iterator[Assigned]:
    subnets = []
    added = []
    for info in (each for each in link.get("addr_info", ()) if "local" in each):
        interface = ipaddress.ip_interface(f"{info['local']}/{info['prefixlen']}")
        found = Assigned(interface, link.get("ifname", ""), _state(info), bool(info.get("dynamic")))
        is_single = info.get("secondary") or interface.network.num_addresses == 1
        added.append((found, is_single))
        if found.state == AddressSuitability.LASTING and not is_single:
            subnets.append(interface.network)
    for found, is_single in added:
        is_additional = is_single and any(found.interface.ip in subnet for subnet in subnets)
        yield found._replace(state=max(found.state, AddressSuitability.ADDITIONAL)) if is_additional else found


def _state(info: dict[str, Any]) -> AddressSuitability:
    if info.get("dadfailed"):
        return AddressSuitability.DUPLICATE
    if info.get("temporary"):
        return AddressSuitability.TEMPORARY
    if info.get("deprecated") or info.get("valid_life_time", SHORT_LIFETIME_S) < SHORT_LIFETIME_S:
        return AddressSuitability.DEPRECATED
    return AddressSuitability.TENTATIVE if info.get("tentative") else AddressSuitability.LASTING


def source_towards(destination: str, port: int = 9, own_port: int = 0) -> str:
    """Return the kernel's source address towards an address, but no temporary one, or "" if there is no route."""
    family = socket.AF_INET6 if ":" in destination else socket.AF_INET
    with contextlib.suppress(OSError), socket.socket(family, socket.SOCK_DGRAM) as probe:
        if family == socket.AF_INET6:
            probe.setsockopt(socket.IPPROTO_IPV6, _IPV6_ADDR_PREFERENCES, _PREFER_SRC_PUBLIC)
        with contextlib.suppress(OSError):
            probe.bind(("", own_port))
        probe.connect((destination, port))  # nothing is sent
        found = ipaddress.ip_address(probe.getsockname()[0])
        # The kernel falls back to a link-local address while the host's own is missing or tentative.
        return "" if found.is_unspecified or (found.version == 6 and found.is_link_local) else str(found)
    return ""


def instead_of(source: str, own: Sequence[Assigned]) -> str:
    """Return `source`, or a more lasting address of its interface and IP family. Return "" if none is usable."""
    given = next((each for each in own if each.address == source), None)
    if given is None:
        return source
    best = min(
        (each for each in own if (each.device, each.interface.version) == (given.device, given.interface.version)),
        key=lambda each: (each.state, each != given, given.interface.ip not in each.interface.network),
    )
    return best.address if best.state.is_usable else ""
