"""Read, change and watch the kernel's routes, and remove network devices.

A destination is a packed address followed by its prefix length (kubefort.model.routes.pack_network).

A host has a route to every other host, so reading and changing them does not use pyroute2. For 5,000 routes it needs
400 ms and 18 MB to read them (20 ms here), and 2.6 s to add them (0.4 s here).
"""

from __future__ import annotations

import asyncio
import contextlib
import errno
import os
import socket
import struct
import sys
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from typing import NamedTuple

from kubefort.errors import KubefortError, Unavailable
from kubefort.model.routes import pack_network
from pyroute2 import AsyncIPRoute, IPRSocket, NetlinkError
from pyroute2.netlink import rtnl

from kubefort_agent import raw_netlink

PROTOCOL = 75
"""The protocol number of Kubefort's routes, unused in /etc/iproute2/rt_protos. The agent removes only these routes."""

# linux/rtnetlink.h
_DESTINATION, _DEVICE, _GATEWAY, _VIA = 1, 4, 5, 18
_MAIN_TABLE, _UNICAST, _ANY_SCOPE = 254, 1, 255
_ON_LINK = 0x4
_CLONED = 0x200  # not a route, but the path MTU or redirect that the kernel has learned for one address
_ROUTE = struct.Struct("=8BI")
_FAMILIES = (socket.AF_INET, socket.AF_INET6)


class KernelRoute(NamedTuple):
    """A route of the main table. `is_own` is set if Kubefort added it. A direct route has no gateway."""

    destination: bytes
    gateway: bytes
    is_own: bool
    device: int = 0


class Routes:
    """Reads and changes the kernel's routes, and removes devices.

    Attributes:
        lock: Held while the pod routes and their tunnel are compared or changed.
        nearby: Subnets in which a new host needs only a direct route, as of the last comparison.
    """

    def __init__(self) -> None:
        self.lock = asyncio.Lock()
        self.nearby: Sequence[bytes] = ()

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
    """Calls `changed` when routes are added or deleted. Does nothing if the netlink socket cannot be opened.

    The kernel does not announce the IPv4 routes that it deletes with a link or an address. It does announce the route
    to the local subnet when they return, which is the first moment at which the other routes can be restored.
    """

    groups = rtnl.RTMGRP_IPV4_ROUTE | rtnl.RTMGRP_IPV6_ROUTE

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
    scope, flags = 0 if gateway else _ANY_SCOPE, _ON_LINK if device and len(gateway) == 4 else 0
    body = _ROUTE.pack(family_of(destination), destination[-1], 0, 0, _MAIN_TABLE, PROTOCOL, scope, _UNICAST, flags)
    body += raw_netlink.attribute(_DESTINATION, destination[:-1])
    if not gateway:
        return raw_netlink.message(rtnl.RTM_DELROUTE, raw_netlink.ACK, body)
    body += raw_netlink.attribute(_GATEWAY, gateway)
    if device:
        body += raw_netlink.attribute(_DEVICE, device.to_bytes(4, sys.byteorder))
    return raw_netlink.message(rtnl.RTM_NEWROUTE, raw_netlink.ACK | raw_netlink.CREATE_OR_REPLACE, body)


def _dump(family: int) -> Iterator[KernelRoute]:
    request = raw_netlink.message(rtnl.RTM_GETROUTE, raw_netlink.DUMP, _ROUTE.pack(family, *bytes(8)))
    for body in raw_netlink.query(raw_netlink.ROUTE, request):
        found, prefix, _, _, table, protocol, _, kind, flags = _ROUTE.unpack_from(body)
        if found == family and table == _MAIN_TABLE and kind == _UNICAST and not flags & _CLONED:
            values = raw_netlink.attributes(body[_ROUTE.size :])
            if _DEVICE in values and _VIA not in values:
                destination = values.get(_DESTINATION, bytes(4 if family == socket.AF_INET else 16)) + bytes((prefix,))
                device = int.from_bytes(values[_DEVICE], sys.byteorder)
                yield KernelRoute(destination, values.get(_GATEWAY, b""), protocol == PROTOCOL, device)
