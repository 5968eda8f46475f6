"""List, watch and reset this host's TCP connections on one local address. See tickle.py for the format of a flow.

The generators do one short, non-blocking step at a time, so the caller can stop between any two connections.

pyroute2 can neither destroy a socket nor let the kernel filter by address. It also lists all sockets in one
step, which for thousands of them takes longer than the interval between two advertisements.
"""

import contextlib
import errno
import os
import socket
import struct
from collections.abc import Generator

from kubefort_agent import raw_netlink
from kubefort_agent.vip import bpf_filter
from kubefort_agent.vip.codec import IPV4_SIZE, format_address, pack_sender

_SOCK_DIAG_BY_FAMILY = 20
_SOCK_DESTROY = 21
_INET_DIAG_REQ_BYTECODE = 1
_INET_DIAG_BC_S_COND = 7
_BYTECODE_OPERATION = struct.Struct("=BBH")
_ANY_PORT = -1

# TCP states, as bits of a mask.
ESTABLISHED = 1 << 1
_SYN_SENT = 1 << 2
_SYN_RECV = 1 << 3
_FIN_WAIT1 = 1 << 4
_CLOSE_WAIT = 1 << 8
# The states in which a client may still wait for data.
_OPEN_STATES = ESTABLISHED | _SYN_SENT | _SYN_RECV | _FIN_WAIT1 | _CLOSE_WAIT

# struct inet_diag_sockid: its place in a reply, its size, and its fields.
_SOCKET_ID_SIZE = 48
_SOCKET_ID = slice(4, 4 + _SOCKET_ID_SIZE)
_LOCAL_AND_REMOTE_PORT = slice(0, 4)
_REMOTE_ADDRESS = slice(20, 36)
_SO_RCVBUFFORCE = 33


def flows(address: bytes) -> Generator[bytes]:
    """Yield the flows of the connections to a packed address. Raises OSError if the kernel cannot list them."""
    for family, socket_id in _list_sockets(address):
        remote_address = socket_id[_REMOTE_ADDRESS]
        if family == socket.AF_INET:
            client = remote_address[:IPV4_SIZE]
        else:
            # An IPv6 socket has an IPv4 client's address in its last four bytes.
            client = remote_address[-len(address) :]
        # A connection from the address to itself has both ends on this host.
        if client != address:
            yield address + client + socket_id[_LOCAL_AND_REMOTE_PORT]


def in_use(address: bytes, states: int = _OPEN_STATES) -> bool:
    """Return whether a packed local address has a connection in one of the `states`, which is a bit mask.

    Raises OSError if the kernel cannot list the connections.
    """
    with contextlib.closing(_list_sockets(address, states)) as sockets:
        return next(sockets, None) is not None


def reset(address: bytes) -> Generator[bool]:
    """Abort the connections of a packed local address, one in each step, and yield whether it still existed.

    The other end gets a reset only while the host has the address. Raises OSError if the kernel was built without
    CONFIG_INET_DIAG_DESTROY.
    """
    with raw_netlink.connect(raw_netlink.SOCK_DIAG) as netlink:
        for family, socket_id in _list_sockets(address):
            request = _diag_request(_SOCK_DESTROY, raw_netlink.ACK, family, socket_id)
            error_number = raw_netlink.change(netlink, request)
            if error_number not in (0, errno.ENOENT, errno.ESTALE):
                raise OSError(error_number, os.strerror(error_number))
            yield error_number == 0


def _list_sockets(address: bytes, states: int = _OPEN_STATES) -> Generator[tuple[int, bytes]]:
    """Yield the family and the inet_diag_sockid of each socket with this local address (sock_diag(7))."""
    any_socket_id = bytes(_SOCKET_ID_SIZE)
    selector = any_socket_id + _local_address_filter(address)
    # An IPv6 socket can also have IPv4 connections.
    families = (socket.AF_INET, socket.AF_INET6) if len(address) == IPV4_SIZE else (socket.AF_INET6,)
    for family in families:
        request = _diag_request(_SOCK_DIAG_BY_FAMILY, raw_netlink.DUMP, family, selector, states)
        for reply in raw_netlink.query(raw_netlink.SOCK_DIAG, request):
            yield family, reply[_SOCKET_ID]


def _local_address_filter(address: bytes) -> bytes:
    """Build the attribute that makes the kernel list only the sockets with this packed local address."""
    family = socket.AF_INET if len(address) == IPV4_SIZE else socket.AF_INET6
    prefix_length = len(address) * 8
    condition = struct.pack("=BBxxi", family, prefix_length, _ANY_PORT) + address
    # A jump to the end of the bytecode accepts the socket, and a jump to four bytes past the end rejects it.
    jump_if_true = _BYTECODE_OPERATION.size + len(condition)
    jump_if_false = jump_if_true + 4
    operation = _BYTECODE_OPERATION.pack(_INET_DIAG_BC_S_COND, jump_if_true, jump_if_false)
    return raw_netlink.attribute(_INET_DIAG_REQ_BYTECODE, operation + condition)


def _diag_request(message_type: int, flags: int, family: int, selector: bytes, states: int = _OPEN_STATES) -> bytes:
    """Build a request (struct inet_diag_req_v2). `selector` is a socket ID, followed by any attributes."""
    header = struct.pack("=BBxxI", family, socket.IPPROTO_TCP, states)
    return raw_netlink.message(message_type, flags, header + selector)


class NewConnections:
    """Sees each SYN for a local address, which costs far less than listing the connections again and again.

    Raises OSError if the host does not have the address.
    """

    def __init__(self, address: bytes) -> None:
        self._address = address
        # A raw socket receives the IP header only with IPv4.
        self._has_ip_header = len(address) == IPV4_SIZE
        family = socket.AF_INET if len(address) == IPV4_SIZE else socket.AF_INET6
        self._socket = socket.socket(family, socket.SOCK_RAW | socket.SOCK_NONBLOCK, socket.IPPROTO_TCP)
        try:
            self._socket.bind((format_address(address), 0))
            bpf_filter.attach(self._socket, bpf_filter.tcp_syn(ip_header=self._has_ip_header))
            self._socket.setsockopt(socket.SOL_SOCKET, _SO_RCVBUFFORCE, 1 << 20)
        except OSError:
            self.close()
            raise

    def close(self) -> None:
        self._socket.close()

    def read(self, limit: int) -> list[bytes]:
        """Return the flows of up to `limit` connections that began since the last call."""
        new_flows = []
        for _ in range(limit):
            try:
                packet, sender = self._socket.recvfrom(64)
            except OSError:
                break
            # The low 4 bits of an IPv4 header are its length in 32-bit words.
            tcp_start = (packet[0] & 0x0F) * 4 if self._has_ip_header else 0
            client_port = packet[tcp_start : tcp_start + 2]
            server_port = packet[tcp_start + 2 : tcp_start + 4]
            client = pack_sender(sender)
            if client != self._address:
                new_flows.append(self._address + client + server_port + client_port)
        return new_flows
