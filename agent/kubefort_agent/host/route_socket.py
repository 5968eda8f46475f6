"""Read and change routes with rtnetlink(7). pyroute2 needs seconds and tens of megabytes for thousands of routes.

A destination is a packed address followed by its prefix length (kubefort.model.routes.pack_network).
"""

from __future__ import annotations

import errno
import socket
import struct
from collections.abc import Iterator, Mapping
from typing import NamedTuple

from kubefort.errors import Unavailable

PROTOCOL = 75
"""The protocol number of Kubefort's routes, unused in /etc/iproute2/rt_protos. The agent removes only these routes."""

# linux/netlink.h and linux/rtnetlink.h
_ERROR, _DONE, _NEW, _DELETE, _GET = 2, 3, 24, 25, 26
_REQUEST, _ACK, _DUMP, _CREATE_OR_REPLACE = 0x1, 0x4, 0x300, 0x500
_DESTINATION, _GATEWAY = 1, 5
_MAIN_TABLE, _UNICAST, _ANY_SCOPE = 254, 1, 255
_CLONED = 0x200  # not a route, but the path MTU or redirect that the kernel has learned for one address
_HEADER, _ROUTE, _ATTRIBUTE = struct.Struct("=IHHII"), struct.Struct("=8BI"), struct.Struct("=HH")
_FAMILIES = (socket.AF_INET, socket.AF_INET6)


class KernelRoute(NamedTuple):
    """A route of the main table. `is_own` is set if Kubefort added it."""

    destination: bytes
    gateway: bytes
    is_own: bool


def read() -> list[KernelRoute]:
    """Return the routes that have a gateway, with one request for each IP family. Raises OSError or Unavailable."""
    with _open() as netlink:
        return [route for family in _FAMILIES for route in _dump(netlink, family)]


def change(routes: Mapping[bytes, bytes]) -> dict[bytes, int]:
    """Set the gateway of each destination, or remove Kubefort's route to it if the gateway is empty.

    Return destination → errno for each change that failed, so that one unreachable host does not block other routes.
    """
    failed = {}
    with _open() as netlink:
        for destination, gateway in routes.items():
            netlink.send(_request(destination, gateway))
            code = -struct.unpack_from("=i", netlink.recv(4096), _HEADER.size)[0]
            if code and (gateway or code != errno.ESRCH):
                failed[destination] = code
    return failed


def _open() -> socket.socket:
    netlink = socket.socket(socket.AF_NETLINK, socket.SOCK_RAW, socket.NETLINK_ROUTE)
    netlink.settimeout(5.0)
    return netlink


def _message(kind: int, flags: int, body: bytes) -> bytes:
    return _HEADER.pack(_HEADER.size + len(body), kind, _REQUEST | flags, 1, 0) + body


def _request(destination: bytes, gateway: bytes) -> bytes:
    address, family = destination[:-1], _FAMILIES[len(destination) > 5]
    body = _ROUTE.pack(family, destination[-1], 0, 0, _MAIN_TABLE, PROTOCOL, 0 if gateway else _ANY_SCOPE, _UNICAST, 0)
    for kind, value in ((_DESTINATION, address), (_GATEWAY, gateway)):
        body += _ATTRIBUTE.pack(_ATTRIBUTE.size + len(value), kind) + value if value else b""
    return _message(_NEW, _ACK | _CREATE_OR_REPLACE, body) if gateway else _message(_DELETE, _ACK, body)


def _dump(netlink: socket.socket, family: int) -> Iterator[KernelRoute]:
    netlink.send(_message(_GET, _DUMP, _ROUTE.pack(family, *bytes(8))))
    while True:
        data, at = netlink.recv(1 << 16), 0
        while at < len(data):
            length, kind, _, _, _ = _HEADER.unpack_from(data, at)
            if kind == _DONE:
                return
            if kind == _ERROR:
                code = -struct.unpack_from("=i", data, at + _HEADER.size)[0]
                if code in (errno.EOPNOTSUPP, errno.EAFNOSUPPORT):  # IPv6 is disabled
                    return
                raise Unavailable(f"cannot read the routing table: {errno.errorcode.get(code, code)}")
            found, prefix, _, _, table, protocol, _, _, flags = _ROUTE.unpack_from(data, at + _HEADER.size)
            if found == family and table == _MAIN_TABLE and not flags & _CLONED:
                values = _attributes(data, at + _HEADER.size + _ROUTE.size, at + length)
                if _DESTINATION in values and _GATEWAY in values:
                    yield KernelRoute(values[_DESTINATION] + bytes((prefix,)), values[_GATEWAY], protocol == PROTOCOL)
            at += max(_HEADER.size, (length + 3) & ~3)


def _attributes(data: bytes, at: int, end: int) -> dict[int, bytes]:
    found = {}
    while at < end and _GATEWAY not in found:  # the kernel puts the gateway after the destination
        length, kind = _ATTRIBUTE.unpack_from(data, at)
        found[kind] = data[at + _ATTRIBUTE.size : at + length]
        at += max(_ATTRIBUTE.size, (length + 3) & ~3)
    return found
