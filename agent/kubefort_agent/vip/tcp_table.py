"""List, watch and reset this host's TCP connections on one local address. See tickle.py for the format of a flow.

The generators do one short, non-blocking step at a time, so the caller can stop between any two connections.

pyroute2 can neither destroy a socket nor let the kernel filter by address. It needs 240 ms to list 4,000 sockets, in
one step, where this module needs 5 ms.
"""

from __future__ import annotations

import contextlib
import errno
import os
import socket
import struct
from collections.abc import Generator

from kubefort_agent import raw_netlink
from kubefort_agent.vip import bpf_filter
from kubefort_agent.vip.codec import pack, text

_SOCK_DIAG_BY_FAMILY = 20
_SOCK_DESTROY = 21
_BYTECODE = 1
_SOURCE_IS = 7
# ESTABLISHED, SYN_SENT, SYN_RECV, FIN_WAIT1 and CLOSE_WAIT: the states in which a client may still wait for data.
_STATES = sum(1 << state for state in (1, 2, 3, 4, 8))
ESTABLISHED = 1 << 1
_SOCKET_ID_SIZE = 48
_SO_RCVBUFFORCE = 33


def flows(address: bytes) -> Generator[bytes]:
    """Yield the flows of the connections to a packed address. Raises OSError if the kernel cannot list them."""
    for family, found in _sockets(address):
        # An IPv6 socket has an IPv4 client's address in its last four bytes.
        client = found[20:24] if family == socket.AF_INET else found[36 - len(address) : 36]
        if client != address:
            yield address + client + found[:4]


def in_use(address: bytes, states: int = _STATES) -> bool:
    """Return whether a packed local address has a connection in one of the `states`, which is a bit mask.

    Raises OSError if the kernel cannot list the connections.
    """
    with contextlib.closing(_sockets(address, states)) as found:
        return next(found, None) is not None


def reset(address: bytes) -> Generator[int]:
    """Abort each connection of a packed local address, and yield 1 if it still existed, otherwise 0.

    The other end gets a reset only while the host has the address. Raises OSError if the kernel was built without
    CONFIG_INET_DIAG_DESTROY.
    """
    with raw_netlink.connect(raw_netlink.SOCK_DIAG) as netlink:
        for family, found in _sockets(address):
            number = raw_netlink.change(netlink, _message(_SOCK_DESTROY, raw_netlink.ACK, family, found))
            if number not in (0, errno.ENOENT, errno.ESTALE):
                raise OSError(number, os.strerror(number))
            yield int(not number)


def _sockets(address: bytes, states: int = _STATES) -> Generator[tuple[int, bytes]]:
    """Yield the family and the inet_diag_sockid of each socket with this local address (sock_diag(7))."""
    own = socket.AF_INET if len(address) == 4 else socket.AF_INET6
    condition = struct.pack("=BBxxi", own, len(address) * 8, -1) + address
    size = 4 + len(condition)
    only_address = raw_netlink.attribute(_BYTECODE, struct.pack("=BBH", _SOURCE_IS, size, size + 4) + condition)
    selection = bytes(_SOCKET_ID_SIZE) + only_address
    for family in sorted({own, socket.AF_INET6}):
        request = _message(_SOCK_DIAG_BY_FAMILY, raw_netlink.DUMP, family, selection, states)
        for body in raw_netlink.query(raw_netlink.SOCK_DIAG, request):
            yield family, body[4 : 4 + _SOCKET_ID_SIZE]


def _message(kind: int, flags: int, family: int, rest: bytes, states: int = _STATES) -> bytes:
    return raw_netlink.message(kind, flags, struct.pack("=BBxxI", family, socket.IPPROTO_TCP, states) + rest)


class NewConnections:
    """Sees each SYN for a local address, which costs far less than listing the connections again and again.

    Raises OSError if the host does not have the address.
    """

    def __init__(self, address: bytes) -> None:
        self._address = address
        family = socket.AF_INET if len(address) == 4 else socket.AF_INET6
        self._socket = socket.socket(family, socket.SOCK_RAW | socket.SOCK_NONBLOCK, socket.IPPROTO_TCP)
        try:
            self._socket.bind((text(address), 0))
            bpf_filter.attach(self._socket, bpf_filter.tcp_syn(ip_header=len(address) == 4))
            self._socket.setsockopt(socket.SOL_SOCKET, _SO_RCVBUFFORCE, 1 << 20)
        except OSError:
            self.close()
            raise

    def close(self) -> None:
        self._socket.close()

    def read(self, limit: int) -> list[bytes]:
        """Return the flows of up to `limit` connections that began since the last call."""
        found = []
        for _ in range(limit):
            try:
                data, sender = self._socket.recvfrom(64)
            except OSError:
                break
            at = (data[0] & 15) * 4 if len(self._address) == 4 else 0
            client = pack(sender[0].partition("%")[0])
            if client != self._address:
                found.append(self._address + client + data[at + 2 : at + 4] + data[at : at + 2])
        return found
