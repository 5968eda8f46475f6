"""Read, change and watch the kernel's routes, and remove network devices.

A destination is a packed address followed by its prefix length (kubefort.model.network.routes.pack_network).

A host has a route to every other host, so reading and changing them does not use pyroute2. For thousands of routes,
it needs many times the time of this module, and much memory. The same goes for a lookup of each host.
"""

import asyncio
import contextlib
import errno
import functools
import os
import socket
import struct
import sys
import time
from collections.abc import Callable, Iterable, Iterator, Mapping
from typing import NamedTuple

from kubefort.errors import KubefortError, Unavailable
from kubefort.model.network.routes import pack_network
from pyroute2 import AsyncIPRoute, IPRSocket, NetlinkError
from pyroute2.netlink import rtnl

from kubefort_agent import raw_netlink

PROTOCOL = 75
"""The protocol number of Kubefort's routes, unused in /etc/iproute2/rt_protos. The agent removes only these routes."""

# linux/rtnetlink.h
_DESTINATION = 1
_SOURCE = 2
_DEVICE = 4
_GATEWAY = 5
_METRICS = 8
_MULTIPATH = 9
_VIA = 18
_METRIC_MTU = 2
_MAIN_TABLE = 254
_UNICAST = 1
_GLOBAL_SCOPE = 0
_ANY_SCOPE = 255
_ON_LINK = 0x4
_CLONED = 0x200  # not a route, but the path MTU or redirect that the kernel has learned for one address
_FIB_MATCH = 0x2000  # answer with the configured route and all its next hops, not with what one packet would use
# struct rtmsg: family, the prefix lengths of destination and source, TOS, table, protocol, scope, type and flags
_ROUTE = struct.Struct("=8BI")
_NEXT_HOP = struct.Struct("=HBBi")  # struct rtnexthop: length, flags, weight and device index
_RULE_GROUPS = 1 << 7 | 1 << 18  # RTNLGRP_IPV4_RULE and RTNLGRP_IPV6_RULE
# linux/if_link.h, linux/if.h and linux/if_arp.h
_LINK = struct.Struct("=BxHiII")  # struct ifinfomsg: family, hardware type, index, flags and change mask
_NAME = 3
_MTU = 4
_LOOPBACK = 0x8
_POINT_TO_POINT = 0x10
_RUNNING = 0x40
_NO_ARP = 0x80
_ETHERNET = 1
_INFINIBAND = 32
_FAMILIES = (socket.AF_INET, socket.AF_INET6)
_IPV4_BYTES = 4


class KernelRoute(NamedTuple):
    """A route of the main table.

    Attributes:
        gateway: A packed address, or empty for a direct route.
        is_own: Whether Kubefort added the route.
        device: The index of its device.
    """

    destination: bytes
    gateway: bytes
    is_own: bool
    device: int = 0


class Device(NamedTuple):
    """A network device. WireGuard, tun, PPP and `lo` have no neighbors: they deliver by IP address, without ARP."""

    name: str
    mtu: int
    is_up: bool
    has_neighbors: bool
    is_loopback: bool


class Match(NamedTuple):
    """The route that the kernel chooses for an address, in any table. `mtu` is the smallest of it and its devices."""

    subnet: bytes
    has_gateway: bool
    devices: tuple[Device, ...]
    mtu: int

    @property
    def is_on_link(self) -> bool:
        """Whether the host looks for the address itself with ARP or NDP."""
        return not self.has_gateway and all(device.has_neighbors for device in self.devices)


class Routes:
    """Reads and changes the kernel's routes, and removes devices.

    Attributes:
        lock: Held while the pod routes and their tunnel are compared or changed.
        are_all_direct: Whether no host needed the tunnel, as of the last comparison.
        mtu_to_hosts: The largest packet that reaches the pods of all other hosts, as of then, or 0 if that is unknown.
        mtu_needed_at: When the routes last allowed no larger MTU than pods have, in monotonic seconds.
    """

    def __init__(self) -> None:
        self.lock = asyncio.Lock()
        self.are_all_direct = False
        self.mtu_to_hosts = 0
        self.mtu_needed_at = time.monotonic()

    def read(self) -> list[KernelRoute]:
        """Return the routes that have one gateway or none, with one request for each IP family. Raises Unavailable."""
        routes: list[KernelRoute] = []
        for family in _FAMILIES:
            try:
                routes += _dump(family)
            except OSError as error:
                if error.errno not in (errno.EOPNOTSUPP, errno.EAFNOSUPPORT):  # IPv6 is disabled
                    raise Unavailable(f"cannot read the routing table: {error.strerror}") from error
        return routes

    def device(self, name_or_index: str | int) -> Device | None:
        """Return the device with this name or index, or None if there is none."""
        try:
            index = socket.if_nametoindex(name_or_index) if isinstance(name_or_index, str) else name_or_index
            request = raw_netlink.message(rtnl.RTM_GETLINK, 0, _LINK.pack(0, 0, index, 0, 0))
            (reply,) = raw_netlink.query(raw_netlink.ROUTE, request)
        except OSError:
            return None
        _, hardware_type, _, flags, _ = _LINK.unpack_from(reply)
        attributes = raw_netlink.attributes(reply[_LINK.size :])
        return Device(
            name=os.fsdecode(attributes[_NAME].rstrip(b"\0")),
            mtu=_number(attributes[_MTU]),
            is_up=bool(flags & _RUNNING),
            has_neighbors=hardware_type in (_ETHERNET, _INFINIBAND) and not flags & (_POINT_TO_POINT | _NO_ARP),
            is_loopback=bool(flags & _LOOPBACK),
        )

    def lookup(self, source: bytes, addresses: Iterable[bytes]) -> dict[bytes, Match]:
        """Ask the kernel for its route from `source` to each address, as `ip route get` does. Raises Unavailable.

        A `source` of zeros stands for any. An address without a route, or one of the host's own, is left out.
        """
        # Most hosts share a route, so each device is read and each reply is parsed only once.
        find_device = functools.cache(self.device)
        parse = functools.cache(lambda reply: _parse_match(reply, find_device))
        matches = {}
        try:
            with raw_netlink.connect(raw_netlink.ROUTE) as netlink:
                for address in addresses:
                    match = parse(raw_netlink.get(netlink, _lookup_request(source, address, _FIB_MATCH)))
                    if match is None:
                        # With nexthop_compat_mode=0, a configured route has only the ID of its next hops. Ask for the
                        # route that one packet would take instead.
                        match = parse(raw_netlink.get(netlink, _lookup_request(source, address, flags=0)))
                    if match is not None:
                        matches[address] = match
        except OSError as error:
            raise Unavailable(f"cannot look up a route: {error.strerror}") from error
        return matches

    def change(self, routes: Mapping[bytes, bytes], device: int = 0) -> dict[bytes, int]:
        """Set the gateway of each destination, or remove Kubefort's route to it if the gateway is empty.

        With the index of a `device` (0 lets the kernel choose), the gateways need not be on one of its subnets.
        Return destination → errno for each change that failed, so that one unreachable host does not block the others.
        """
        failed = {}
        with raw_netlink.connect(raw_netlink.ROUTE) as netlink:
            for destination, gateway in routes.items():
                request = _replace_request(destination, gateway, device) if gateway else _delete_request(destination)
                code = raw_netlink.change(netlink, request)
                was_already_removed = not gateway and code == errno.ESRCH
                if code and not was_already_removed:
                    failed[destination] = code
        return failed

    def remove(self, subnet: str) -> None:
        """Remove Kubefort's routes to a subnet and to its parts. Other routes are kept."""
        subnets = (pack_network(subnet),)
        destinations = [
            route.destination for route in self.read() if route.is_own and is_within(route.destination, subnets)
        ]
        failed = self.change(dict.fromkeys(destinations, b""))
        if failed:
            first_errno = next(iter(failed.values()))
            raise KubefortError(f"cannot remove the routes to {subnet}: {os.strerror(first_errno)}")

    async def remove_link(self, name: str) -> None:
        """Remove a network device if it exists."""
        try:
            async with AsyncIPRoute() as netlink:
                await netlink.link("del", ifname=name)
        except NetlinkError as error:
            if error.code != errno.ENODEV:
                raise KubefortError(f"cannot remove the device {name}: {os.strerror(error.code)}") from error


class RouteWatch:
    """Calls `changed` when routes or rules change. Does nothing if the netlink socket cannot be opened.

    The kernel does not announce the IPv4 routes that it deletes with a link or an address. It does announce the route
    to the local subnet when they return, which is the first moment at which the other routes can be restored.
    """

    groups = rtnl.RTMGRP_IPV4_ROUTE | rtnl.RTMGRP_IPV6_ROUTE | _RULE_GROUPS

    def __init__(self, changed: Callable[[], None]) -> None:
        self._changed = changed
        self._netlink = IPRSocket()
        self._descriptor: int | None = None
        with contextlib.suppress(OSError, KeyError):  # pyroute2 reports a failed bind as KeyError
            self._netlink.socket.setblocking(False)  # noqa: FBT003 - it takes no keyword
            self._netlink.bind(self.groups)
            self._descriptor = self._netlink.fileno()
            asyncio.get_running_loop().add_reader(self._netlink.fileno(), self._read)

    def _read(self) -> None:
        # Every message of these groups is a change, so none is decoded. So is ENOBUFS: the kernel dropped messages.
        with contextlib.suppress(OSError):
            self._netlink.recv(1)
        self._changed()

    def close(self) -> None:
        if self._descriptor is not None:
            asyncio.get_running_loop().remove_reader(self._descriptor)
        self._netlink.close()


class AddressWatch(RouteWatch):
    """Calls `changed` when addresses are added or deleted.

    The kernel announces the renewal of an address like a new one, and the virtual IP is renewed three times a second.
    Only the first announcement counts.
    """

    groups = rtnl.RTMGRP_IPV4_IFADDR | rtnl.RTMGRP_IPV6_IFADDR

    def __init__(self, changed: Callable[[], None]) -> None:
        super().__init__(changed)
        self._announced: set[tuple[object, ...]] = set()

    def _read(self) -> None:
        try:
            messages = self._netlink.marshal.parse(self._netlink.recv(4096))
        except OSError:  # the kernel dropped messages
            self._announced.clear()
            self._changed()
            return
        for message in messages:
            address = (message["index"], message.get("IFA_LOCAL"), message.get("IFA_ADDRESS"), message["prefixlen"])
            if message["header"]["type"] == rtnl.RTM_DELADDR:
                self._announced.discard(address)
                self._changed()
            elif address not in self._announced:
                self._announced.add(address)
                self._changed()


def is_within(destination: bytes, subnets: Iterable[bytes]) -> bool:
    """Return whether a destination is a part of one of the subnets."""
    # The last byte of a destination or a subnet is its prefix length.
    for subnet in subnets:
        prefix_length = subnet[-1]
        is_same_family = len(subnet) == len(destination)
        if not is_same_family or destination[-1] < prefix_length:
            continue
        bits_after_prefix = 8 * len(subnet) - prefix_length
        destination_prefix = int.from_bytes(destination, "big") >> bits_after_prefix
        if destination_prefix == int.from_bytes(subnet, "big") >> bits_after_prefix:
            return True
    return False


def family_of(packed: bytes) -> socket.AddressFamily:
    """Return the family of a packed address or a destination."""
    return socket.AF_INET if len(packed) <= _IPV4_BYTES + 1 else socket.AF_INET6


def _replace_request(destination: bytes, gateway: bytes, device: int) -> bytes:
    """Build the request that adds or replaces Kubefort's route. See `Routes.change`."""
    flags = _ON_LINK if device and len(gateway) == _IPV4_BYTES else 0
    body = _route_body(destination, scope=_GLOBAL_SCOPE, flags=flags)
    body += raw_netlink.attribute(_GATEWAY, gateway)
    if device:
        body += raw_netlink.attribute(_DEVICE, device.to_bytes(4, sys.byteorder))
    return raw_netlink.message(rtnl.RTM_NEWROUTE, raw_netlink.ACK | raw_netlink.CREATE_OR_REPLACE, body)


def _delete_request(destination: bytes) -> bytes:
    return raw_netlink.message(rtnl.RTM_DELROUTE, raw_netlink.ACK, _route_body(destination, scope=_ANY_SCOPE, flags=0))


def _route_body(destination: bytes, *, scope: int, flags: int) -> bytes:
    """Build the start of a request about Kubefort's route to a destination."""
    address = destination[:-1]
    prefix_length = destination[-1]
    header = _ROUTE.pack(family_of(destination), prefix_length, 0, 0, _MAIN_TABLE, PROTOCOL, scope, _UNICAST, flags)
    return header + raw_netlink.attribute(_DESTINATION, address)


def _lookup_request(source: bytes, address: bytes, flags: int) -> bytes:
    body = _ROUTE.pack(family_of(address), 8 * len(address), 8 * len(source), 0, 0, 0, 0, 0, flags)
    body += raw_netlink.attribute(_DESTINATION, address)
    body += raw_netlink.attribute(_SOURCE, source)
    return raw_netlink.message(rtnl.RTM_GETROUTE, 0, body)


class _RouteHop(NamedTuple):
    device_index: int
    has_gateway: bool


def _parse_match(reply: bytes, find_device: Callable[[int], Device | None]) -> Match | None:
    """Parse the reply to a lookup. Return None if it is empty, or is no route to another host through a device."""
    if not reply:
        return None
    family, prefix_length, *_, route_type, _ = _ROUTE.unpack_from(reply)
    attributes = raw_netlink.attributes(reply[_ROUTE.size :])
    hops = _next_hops(attributes)
    devices = []
    for hop in hops:
        if device := find_device(hop.device_index):
            devices.append(device)
    if route_type != _UNICAST or not devices:
        return None
    metrics = raw_netlink.attributes(attributes.get(_METRICS, b""))
    mtus = [device.mtu for device in devices]
    if _METRIC_MTU in metrics:
        mtus.append(_number(metrics[_METRIC_MTU]))
    return Match(
        subnet=_destination_of(attributes, family, prefix_length),
        has_gateway=any(hop.has_gateway for hop in hops),
        devices=tuple(devices),
        mtu=min((mtu for mtu in mtus if mtu > 0), default=0),  # 0 means that none is set
    )


def _next_hops(attributes: dict[int, bytes]) -> list[_RouteHop]:
    """Return the one next hop in a route's attributes, or all those of a multipath route."""
    hops = []
    if _DEVICE in attributes:
        hops.append(_RouteHop(_number(attributes[_DEVICE]), _has_gateway(attributes)))
    remaining = attributes.get(_MULTIPATH, b"")
    while len(remaining) >= _NEXT_HOP.size:
        length, _, _, device_index = _NEXT_HOP.unpack_from(remaining)
        hop_attributes = raw_netlink.attributes(remaining[_NEXT_HOP.size : length])
        hops.append(_RouteHop(device_index, _has_gateway(hop_attributes)))
        remaining = remaining[max(length, _NEXT_HOP.size) :]
    return hops


def _has_gateway(attributes: dict[int, bytes]) -> bool:
    return _GATEWAY in attributes or _VIA in attributes  # _VIA is a gateway of the other IP family


def _destination_of(attributes: dict[int, bytes], family: int, prefix_length: int) -> bytes:
    """Return a route's destination. A default route has no attribute for it."""
    zeros = bytes(_IPV4_BYTES if family == socket.AF_INET else 16)
    return attributes.get(_DESTINATION, zeros) + bytes([prefix_length])


def _number(value: bytes) -> int:
    return int.from_bytes(value, sys.byteorder)


def _dump(family: int) -> Iterator[KernelRoute]:
    """Yield the main table's unicast routes that have one next hop, unless its gateway is of the other IP family."""
    request = raw_netlink.message(rtnl.RTM_GETROUTE, raw_netlink.DUMP, _ROUTE.pack(family, 0, 0, 0, 0, 0, 0, 0, 0))
    for reply in raw_netlink.query(raw_netlink.ROUTE, request):
        route_family, prefix_length, _, _, table, protocol, _, route_type, flags = _ROUTE.unpack_from(reply)
        if route_family != family or table != _MAIN_TABLE or route_type != _UNICAST or flags & _CLONED:
            continue
        attributes = raw_netlink.attributes(reply[_ROUTE.size :])
        if _DEVICE not in attributes or _VIA in attributes:
            continue
        yield KernelRoute(
            destination=_destination_of(attributes, family, prefix_length),
            gateway=attributes.get(_GATEWAY, b""),
            is_own=protocol == PROTOCOL,
            device=_number(attributes[_DEVICE]),
        )
