"""The addresses of this host, and how long each of them lasts (ip-address(8))."""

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

_DISCARD_PORT = 9

# RFC 5014, linux/in6.h
_IPV6_ADDR_PREFERENCES = 72
_PREFER_SRC_PUBLIC = 2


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
    addresses: list[Assigned] = []
    try:
        result = await run("ip", "-json", "address", "show", "scope", "global", "up", timeout=10)
        for link in json.loads(result.stdout or "[]"):
            addresses += _addresses_of_link(link)
    except CommandFailed, ValueError:
        return []
    return addresses


def _addresses_of_link(link: dict[str, Any]) -> Iterator[Assigned]:
    """Yield the addresses of one interface in the output of `ip -json address`.

    A lasting address counts only as ADDITIONAL if it is a secondary one, a /32 or a /128, and lies in the subnet
    of another lasting address. That is how keepalived and kube-vip add a virtual IP.
    """
    entries = [entry for entry in link.get("addr_info", ()) if "local" in entry]
    lasting_subnets = [
        _interface(entry).network
        for entry in entries
        if _suitability(entry) == AddressSuitability.LASTING and _brings_a_subnet(entry)
    ]
    for entry in entries:
        interface = _interface(entry)
        state = _suitability(entry)
        is_additional = not _brings_a_subnet(entry) and any(interface.ip in subnet for subnet in lasting_subnets)
        if is_additional and state == AddressSuitability.LASTING:
            state = AddressSuitability.ADDITIONAL
        yield Assigned(interface, device=link.get("ifname", ""), state=state, leased=bool(entry.get("dynamic")))


def _interface(entry: dict[str, Any]) -> ipaddress.IPv4Interface | ipaddress.IPv6Interface:
    return ipaddress.ip_interface(f"{entry['local']}/{entry['prefixlen']}")


def _brings_a_subnet(entry: dict[str, Any]) -> bool:
    """Return whether an address is the primary one of a subnet, and not a secondary one, a /32 or a /128."""
    return not entry.get("secondary") and _interface(entry).network.num_addresses > 1


def _suitability(entry: dict[str, Any]) -> AddressSuitability:
    if entry.get("dadfailed"):
        return AddressSuitability.DUPLICATE
    if entry.get("temporary"):
        return AddressSuitability.TEMPORARY
    if entry.get("deprecated") or entry.get("valid_life_time", SHORT_LIFETIME_S) < SHORT_LIFETIME_S:
        return AddressSuitability.DEPRECATED
    return AddressSuitability.TENTATIVE if entry.get("tentative") else AddressSuitability.LASTING


def source_towards(destination: str, port: int = _DISCARD_PORT, own_port: int = 0) -> str | None:
    """Return the kernel's source address towards an address, but no temporary one, or None if there is no route.

    The route is that from the local port `own_port` (0: any) to `port`.
    """
    family = socket.AF_INET6 if ":" in destination else socket.AF_INET
    try:
        with socket.socket(family, socket.SOCK_DGRAM) as probe:
            if family == socket.AF_INET6:
                probe.setsockopt(socket.IPPROTO_IPV6, _IPV6_ADDR_PREFERENCES, _PREFER_SRC_PUBLIC)
            with contextlib.suppress(OSError):
                probe.bind(("", own_port))
            probe.connect((destination, port))  # nothing is sent
            source = ipaddress.ip_address(probe.getsockname()[0])
    except OSError:
        return None
    # The kernel falls back to a link-local address while the host's own is missing or tentative.
    is_fallback = source.version == 6 and source.is_link_local
    if source.is_unspecified or is_fallback:
        return None
    return str(source)


def instead_of(source: str, addresses: Sequence[Assigned]) -> str | None:
    """Return `source`, or a more lasting address of its interface and IP family. Return None if none is usable.

    A `source` that is not among the host's `addresses` is returned as it is.
    """
    given = next((address for address in addresses if address.address == source), None)
    if given is None:
        return source

    def rank(candidate: Assigned) -> tuple[AddressSuitability, bool, bool]:
        """Put the most suitable address first. Among equals, prefer `source`, and then an address in its subnet."""
        is_another_address = candidate != given
        is_in_another_subnet = given.interface.ip not in candidate.interface.network
        return candidate.state, is_another_address, is_in_another_subnet

    candidates = [
        address
        for address in addresses
        if address.device == given.device and address.interface.version == given.interface.version
    ]
    best = min(candidates, key=rank)
    return best.address if best.state.is_usable else None
