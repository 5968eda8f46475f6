"""Read, change and watch the kernel's routes, and remove network devices.

A destination is a packed address followed by its prefix length (kubefort.model.network.routes.pack_network).

A host has a route to every other host, so reading and changing them does not use pyroute2. For 5,000 routes it needs
400 ms and 18 MB to read them (20 ms here), and 2.6 s to add them (0.4 s here). The same goes for a lookup of each host.
"""

from __future__ import annotations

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
_ANY_SCOPE = 255
_ON_LINK = 0x4
_CLONED = 0x200  # not a route, but the path MTU or redirect that the kernel has learned for one address
_FIB_MATCH = 0x2000  # answer with the configured route and all its next hops, not with what one packet would use
_ROUTE = struct.Struct("=8BI")
_NEXT_HOP = struct.Struct("=HBBi")
_RULE_GROUPS = 1 << 7 | 1 << 18  # RTNLGRP_IPV4_RULE and RTNLGRP_IPV6_RULE
# linux/if_link.h, linux/if.h and linux/if_arp.h
_LINK = struct.Struct("=BxHiII")
_NAME = 3
_MTU = 4
_LOOPBACK = 0x8
_POINT_TO_POINT = 0x10
_RUNNING = 0x40
_NO_ARP = 0x80
_ETHERNET = 1
_INFINIBAND = 32
_FAMILIES = (socket.AF_INET, socket.AF_INET6)


class KernelRoute(NamedTuple):
    """A route of the main table. `is_own` is set if Kubefort added it. A direct route has no gateway."""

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
        found: list[KernelRoute] = []
        for family in _FAMILIES:
            try:
                found += _dump(family)
            except OSError as error:
                if error.errno not in (errno.EOPNOTSUPP, errno.EAFNOSUPPORT):  # IPv6 is disabled
                    raise Unavailable(f"cannot read the routing table: {error.strerror}") from error
        return found

    def device(self, which: str | int) -> Device | None:
        """Return the device with this name or index, or None if there is none."""
        with contextlib.suppress(OSError):
            request = _LINK.pack(0, 0, socket.if_nametoindex(which) if isinstance(which, str) else which, 0, 0)
            (body,) = raw_netlink.query(raw_netlink.ROUTE, raw_netlink.message(rtnl.RTM_GETLINK, 0, request))
            (_, kind, _, flags, _), values = _LINK.unpack_from(body), raw_netlink.attributes(body[_LINK.size :])
            has_neighbors = kind in (_ETHERNET, _INFINIBAND) and not flags & (_POINT_TO_POINT | _NO_ARP)
            name, mtu = os.fsdecode(values[_NAME].rstrip(b"\0")), _number(values[_MTU])
            return Device(name, mtu, bool(flags & _RUNNING), has_neighbors, bool(flags & _LOOPBACK))
        return None

    def lookup(self, source: bytes, addresses: Iterable[bytes]) -> dict[bytes, Match]:
        """Ask the kernel for its route from `source` to each address, as `ip route get` does. Raises Unavailable.

        A `source` of zeros stands for any. An address without a route, or one of the host's own, is left out.
        """
        found = {}
        device = functools.cache(self.device)
        decode = functools.cache(lambda body: _match(body, device))  # most hosts share a route
        try:
            with raw_netlink.connect(raw_netlink.ROUTE) as netlink:
                for address in addresses:
                    # With nexthop_compat_mode=0, a configured route has only the ID of its next hops.
                    for flags in (_FIB_MATCH, 0):
                        if match := decode(raw_netlink.get(netlink, _question(source, address, flags))):
                            found[address] = match
                            break
        except OSError as error:
            raise Unavailable(f"cannot look up a route: {error.strerror}") from error
        return found

    def change(self, routes: Mapping[bytes, bytes], device: int = 0) -> dict[bytes, int]:
        """Set the gateway of each destination, or remove Kubefort's route to it if the gateway is empty.

        With `device`, the gateways need not be on one of its subnets.
        Return destination → errno for each change that failed, so that one unreachable host does not block the others.
        """
        failed = {}
        with raw_netlink.connect(raw_netlink.ROUTE) as netlink:
            for destination, gateway in routes.items():
                code = raw_netlink.change(netlink, _request(destination, gateway, device))
                if code and (gateway or code != errno.ESRCH):
                    failed[destination] = code
        return failed

    def remove(self, subnet: str) -> None:
        """Remove Kubefort's routes to a subnet and to its parts. Other routes are kept."""
        subnets = (pack_network(subnet),)
        own = {each.destination: b"" for each in self.read() if each.is_own and is_within(each.destination, subnets)}
        for code in self.change(own).values():
            raise KubefortError(f"cannot remove the routes to {subnet}: {os.strerror(code)}")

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
            self._netlink.socket.setblocking(False)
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
            elif address in self._announced:
                continue
            else:
                self._announced.add(address)
            self._changed()


def is_within(destination: bytes, subnets: Iterable[bytes]) -> bool:
    """Return whether a destination is a part of one of the subnets."""
    for subnet in subnets:
        if len(subnet) == len(destination) and destination[-1] >= subnet[-1]:
            differing = int.from_bytes(destination, "big") ^ int.from_bytes(subnet, "big")
            if not differing >> 8 * len(subnet) - subnet[-1]:
                return True
    return False


def family_of(packed: bytes) -> socket.AddressFamily:
    """Return the family of a packed address or a destination."""
    return _FAMILIES[len(packed) > 5]


def _request(destination: bytes, gateway: bytes, device: int) -> bytes:
    scope = 0 if gateway else _ANY_SCOPE
    flags = _ON_LINK if device and len(gateway) == 4 else 0
    body = _ROUTE.pack(family_of(destination), destination[-1], 0, 0, _MAIN_TABLE, PROTOCOL, scope, _UNICAST, flags)
    body += raw_netlink.attribute(_DESTINATION, destination[:-1])
    if not gateway:
        return raw_netlink.message(rtnl.RTM_DELROUTE, raw_netlink.ACK, body)
    body += raw_netlink.attribute(_GATEWAY, gateway)
    if device:
        body += raw_netlink.attribute(_DEVICE, device.to_bytes(4, sys.byteorder))
    return raw_netlink.message(rtnl.RTM_NEWROUTE, raw_netlink.ACK | raw_netlink.CREATE_OR_REPLACE, body)


def _question(source: bytes, address: bytes, flags: int) -> bytes:
    body = _ROUTE.pack(family_of(address), 8 * len(address), 8 * len(source), *bytes(5), flags)
    ends = raw_netlink.attribute(_DESTINATION, address) + raw_netlink.attribute(_SOURCE, source)
    return raw_netlink.message(rtnl.RTM_GETROUTE, 0, body + ends)


def _match(body: bytes, device: Callable[[int], Device | None]) -> Match | None:
    if not body:
        return None
    family, prefix, *_, kind, _ = _ROUTE.unpack_from(body)
    values = raw_netlink.attributes(body[_ROUTE.size :])
    hops = [(_number(values[_DEVICE]), values)] if _DEVICE in values else []
    rest = values.get(_MULTIPATH, b"")
    while len(rest) >= _NEXT_HOP.size:
        size, _, _, index = _NEXT_HOP.unpack_from(rest)
        hops.append((index, raw_netlink.attributes(rest[_NEXT_HOP.size : size])))
        rest = rest[max(size, _NEXT_HOP.size) :]
    devices = tuple(filter(None, (device(index) for index, _ in hops)))
    if kind != _UNICAST or not devices:
        return None
    subnet = values.get(_DESTINATION, bytes(4 if family == socket.AF_INET else 16)) + bytes((prefix,))
    limit = _number(raw_netlink.attributes(values.get(_METRICS, b"")).get(_METRIC_MTU, b""))
    mtu = min(filter(None, (limit, *(each.mtu for each in devices))), default=0)
    return Match(subnet, any(_GATEWAY in each or _VIA in each for _, each in hops), devices, mtu)


def _number(value: bytes) -> int:
    return int.from_bytes(value, sys.byteorder)


def _dump(family: int) -> Iterator[KernelRoute]:
    request = raw_netlink.message(rtnl.RTM_GETROUTE, raw_netlink.DUMP, _ROUTE.pack(family, *bytes(8)))
    for body in raw_netlink.query(raw_netlink.ROUTE, request):
        found, prefix, _, _, table, protocol, _, kind, flags = _ROUTE.unpack_from(body)
        if found == family and table == _MAIN_TABLE and kind == _UNICAST and not flags & _CLONED:
            values = raw_netlink.attributes(body[_ROUTE.size :])
            if _DEVICE in values and _VIA not in values:
                destination = values.get(_DESTINATION, bytes(4 if family == socket.AF_INET else 16)) + bytes((prefix,))
                device = _number(values[_DEVICE])
                yield KernelRoute(destination, values.get(_GATEWAY, b""), protocol == PROTOCOL, device)
