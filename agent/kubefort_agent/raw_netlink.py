"""Exchange netlink(7) messages as bytes, for the few jobs that pyroute2 cannot do or is too slow for.

Use pyroute2 for everything else. Each caller's docstring gives its reason, with CPU times for pyroute2 0.9.7.
"""

from __future__ import annotations

import os
import socket
import struct
from collections.abc import Iterator

ROUTE = 0
SOCK_DIAG = 4
NETFILTER = 12
ACK = 0x4
DUMP = 0x300
CREATE_OR_REPLACE = 0x500
_REQUEST = 0x1
_MULTIPART = 0x2
_ERROR = 2
_DONE = 3
_SOL_NETLINK = 270
_GET_STRICT_CHECK = 12
_HEADER = struct.Struct("=IHHII")
_ATTRIBUTE = struct.Struct("=HH")


def connect(protocol: int) -> socket.socket:
    """Open a socket that never blocks. The kernel builds each reply within the send or recv call."""
    return socket.socket(socket.AF_NETLINK, socket.SOCK_RAW | socket.SOCK_NONBLOCK, protocol)


def message(kind: int, flags: int, body: bytes) -> bytes:
    """Build a request."""
    return _HEADER.pack(_HEADER.size + len(body), kind, _REQUEST | flags, 0, 0) + body


def attribute(kind: int, value: bytes) -> bytes:
    return _ATTRIBUTE.pack(_ATTRIBUTE.size + len(value), kind) + value + bytes(-len(value) % 4)


def attributes(data: bytes, *path: int) -> dict[int, bytes]:
    """Return type → value for the attributes in `data`, or for those nested in the attribute at `path`."""
    found = {}
    at = 0
    while at + _ATTRIBUTE.size <= len(data):
        size, kind = _ATTRIBUTE.unpack_from(data, at)
        if size < _ATTRIBUTE.size:
            break
        found[kind & 0x3FFF] = data[at + _ATTRIBUTE.size : at + size]
        at += (size + 3) & ~3
    return attributes(found.get(path[0], b""), *path[1:]) if path else found


def change(netlink: socket.socket, request: bytes) -> int:
    """Send a request that has the ACK flag, and return the kernel's errno, or 0 on success."""
    netlink.send(request)
    return _errno(netlink.recv(4096)[_HEADER.size :])


def get(netlink: socket.socket, request: bytes) -> bytes:
    """Send a request that has one reply, and return the reply's body, or b"" if the kernel answers with an error."""
    netlink.send(request)
    data = netlink.recv(32768)
    return b"" if _HEADER.unpack_from(data)[1] == _ERROR else data[_HEADER.size :]


def query(protocol: int, request: bytes, *, filtered: bool = False) -> Iterator[bytes]:
    """Yield the body of each reply to a request. A dump is read only as far as it is consumed. Raises OSError.

    With `filtered`, the kernel dumps only what matches the request's fields.
    """
    with connect(protocol) as netlink:
        if filtered:
            netlink.setsockopt(_SOL_NETLINK, _GET_STRICT_CHECK, 1)
        netlink.send(request)
        while True:
            data = netlink.recv(32768)
            at = 0
            while at < len(data):
                size, kind, flags, _, _ = _HEADER.unpack_from(data, at)
                body = data[at + _HEADER.size : at + size]
                if kind in (_ERROR, _DONE):
                    if number := _errno(body):
                        raise OSError(number, os.strerror(number))
                    return
                yield body
                if not flags & _MULTIPART:
                    return
                at += (size + 3) & ~3


def _errno(body: bytes) -> int:
    return -int(struct.unpack_from("=i", body)[0])
