"""Exchange netlink(7) messages as bytes, for the few jobs that pyroute2 cannot do or is too slow for.

Use pyroute2 for everything else. Each caller's docstring gives its reason, with CPU times for pyroute2 0.9.7.
"""

import os
import socket
import struct
from collections.abc import Iterator

# Protocols (NETLINK_* in linux/netlink.h).
ROUTE = 0
SOCK_DIAG = 4
NETFILTER = 12

# Flags of a message (NLM_F_*).
ACK = 0x4
DUMP = 0x300
CREATE_OR_REPLACE = 0x500
_REQUEST = 0x1
_MULTIPART = 0x2

# Types of a message (NLMSG_*).
_ERROR = 2
_DONE = 3

_SOL_NETLINK = 270
_GET_STRICT_CHECK = 12

_HEADER = struct.Struct("=IHHII")
"""struct nlmsghdr: the size including this header, the type, the flags, a sequence number and a port ID."""
_ATTRIBUTE = struct.Struct("=HH")
"""struct nlattr: the size including this header, and the type."""
_ATTRIBUTE_TYPE_MASK = 0x3FFF
"""The two highest bits of an attribute's type are flags."""
_ALIGNMENT = 4
"""Messages and attributes are padded to a multiple of this many bytes."""

_ACK_BUFFER_BYTES = 4096
_REPLY_BUFFER_BYTES = 32768


def connect(protocol: int) -> socket.socket:
    """Open a socket that never blocks. The kernel builds each reply within the send or recv call."""
    return socket.socket(socket.AF_NETLINK, socket.SOCK_RAW | socket.SOCK_NONBLOCK, protocol)


def message(kind: int, flags: int, body: bytes) -> bytes:
    """Build a request."""
    return _HEADER.pack(_HEADER.size + len(body), kind, _REQUEST | flags, 0, 0) + body


def attribute(kind: int, value: bytes) -> bytes:
    """Build an attribute, with its padding."""
    padding = bytes(-len(value) % _ALIGNMENT)
    return _ATTRIBUTE.pack(_ATTRIBUTE.size + len(value), kind) + value + padding


def attributes(data: bytes, *path: int) -> dict[int, bytes]:
    """Return type → value for the attributes in `data`.

    `path` lists the types of nested attributes to descend into first. If one is missing, the result is empty.
    """
    values: dict[int, bytes] = {}
    offset = 0
    while offset + _ATTRIBUTE.size <= len(data):
        size, kind = _ATTRIBUTE.unpack_from(data, offset)
        if size < _ATTRIBUTE.size:  # malformed
            break
        values[kind & _ATTRIBUTE_TYPE_MASK] = data[offset + _ATTRIBUTE.size : offset + size]
        offset += _padded(size)
    if not path:
        return values
    nested_data = values.get(path[0], b"")
    return attributes(nested_data, *path[1:])


def change(netlink: socket.socket, request: bytes) -> int:
    """Send a request that has the ACK flag, and return the kernel's errno, or 0 on success."""
    netlink.send(request)
    return _errno(netlink.recv(_ACK_BUFFER_BYTES)[_HEADER.size :])


def get(netlink: socket.socket, request: bytes) -> bytes:
    """Send a request that has one reply, and return the reply's body, or b"" if the kernel answers with an error."""
    netlink.send(request)
    reply = netlink.recv(_REPLY_BUFFER_BYTES)
    _, kind, _, _, _ = _HEADER.unpack_from(reply)
    return b"" if kind == _ERROR else reply[_HEADER.size :]


def query(protocol: int, request: bytes, *, filtered: bool = False) -> Iterator[bytes]:
    """Yield the body of each reply to a request. A dump is read only as far as it is consumed. Raises OSError.

    With `filtered`, the kernel dumps only what matches the request's fields.
    """
    with connect(protocol) as netlink:
        if filtered:
            netlink.setsockopt(_SOL_NETLINK, _GET_STRICT_CHECK, 1)
        netlink.send(request)
        while True:
            datagram = netlink.recv(_REPLY_BUFFER_BYTES)  # has one or more messages
            offset = 0
            while offset < len(datagram):
                size, kind, flags, _, _ = _HEADER.unpack_from(datagram, offset)
                body = datagram[offset + _HEADER.size : offset + size]
                if kind in (_ERROR, _DONE):  # both end the reply with an errno, which is 0 on success
                    if error_number := _errno(body):
                        raise OSError(error_number, os.strerror(error_number))
                    return
                yield body
                if not flags & _MULTIPART:
                    return
                offset += _padded(size)


def _padded(size: int) -> int:
    return (size + _ALIGNMENT - 1) // _ALIGNMENT * _ALIGNMENT


def _errno(body: bytes) -> int:
    """Return the errno at the start of an ERROR or DONE message. The kernel sends it negated."""
    (negated_errno,) = struct.unpack_from("=i", body)
    return -int(negated_errno)
