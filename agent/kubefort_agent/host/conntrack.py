"""Find open TCP connections in the kernel's conntrack table, with ctnetlink. Many kernels do not list it in /proc."""

from __future__ import annotations

import ipaddress
import os
import socket
import struct
from collections.abc import Collection, Iterator

_NETLINK_NETFILTER, _GET, _DUMP_REQUEST = 12, 0x101, 0x301
_ERROR, _DONE = 2, 3
_HEADER = struct.Struct("=IHHII")
_ORIGINAL, _PROTOCOL_INFO = 1, 4
# From SYN_SENT to LAST_ACK in enum tcp_conntrack. The later states are those of a closed connection.
_OPEN_STATES = range(1, 7)


def destinations_in_use(addresses: Collection[str], ignored_sources: Collection[str]) -> set[str]:
    """Return the `addresses` to which a connection is open, other than from the `ignored_sources` (CIDRs).

    Blocks while it reads the table. Raises OSError.
    """
    wanted = {ipaddress.ip_address(each).packed: each for each in addresses}
    ignored = [ipaddress.ip_network(each, strict=False) for each in ignored_sources]
    found: set[str] = set()
    for entry in _dump():
        fields = _attributes(entry)
        ends = _attributes(_attributes(fields.get(_ORIGINAL, b"")).get(1, b""))
        source, address = ends.get(1) or ends.get(3, b""), wanted.get(ends.get(2) or ends.get(4, b""))
        if address is None or address in found:
            continue
        state = _attributes(_attributes(fields.get(_PROTOCOL_INFO, b"")).get(1, b"")).get(1, b"\0")[0]
        if state in _OPEN_STATES and not any(ipaddress.ip_address(source) in network for network in ignored):
            found.add(address)
            if len(found) == len(wanted):
                break
    return found


def _dump() -> Iterator[bytes]:
    with socket.socket(socket.AF_NETLINK, socket.SOCK_RAW | socket.SOCK_CLOEXEC, _NETLINK_NETFILTER) as netlink:
        netlink.settimeout(5.0)
        netlink.send(_HEADER.pack(_HEADER.size + 4, _GET, _DUMP_REQUEST, 1, 0) + bytes(4))
        while True:
            data, at = netlink.recv(1 << 16), 0
            while at + _HEADER.size <= len(data):
                size, kind, *_ = _HEADER.unpack_from(data, at)
                if kind == _DONE:
                    return
                if kind == _ERROR:
                    number = -struct.unpack_from("=i", data, at + _HEADER.size)[0]
                    raise OSError(number, os.strerror(number))
                yield data[at + _HEADER.size + 4 : at + size]
                at += max((size + 3) & ~3, _HEADER.size)


def _attributes(data: bytes) -> dict[int, bytes]:
    found, at = {}, 0
    while at + 4 <= len(data):
        size, kind = struct.unpack_from("=HH", data, at)
        found[kind & 0x3FFF] = data[at + 4 : at + size]
        at += max((size + 3) & ~3, 4)
    return found
