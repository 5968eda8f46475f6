"""Make clients reset TCP connections that no longer exist on this host ("tickle ACKs", as in Samba's CTDB).

A client answers a segment with a wrong sequence number with an ACK that has the right one (RFC 9293 section 3.10.7.4).
This host has no such connection, so its kernel replies with a reset that the client accepts. A connection that does
exist on this host is not affected.

A flow is a byte string in wire order: server address, client address, server port, client port.
"""

import socket
import struct

from kubefort_agent.vip.codec import IPV4_SIZE, checksum, format_address

FLOW_SIZES = (12, 36)
"""The size of an IPv4 flow and of an IPv6 flow."""

_PORTS_SIZE = 4
_IPV4_HEADER_SIZE = 20
_TCP_HEADER_SIZE = 20
_TCP_WINDOW = 1024
_ACK = 0x10
_SYN_ACK = 0x12
_TTL = 64
_SO_SNDBUFFORCE = 32


def flow_size(server_address: bytes) -> int:
    """Return the size of the flows to a packed address."""
    return 2 * len(server_address) + _PORTS_SIZE


def addresses(flow: bytes) -> tuple[bytes, bytes]:
    """Return the packed server address and client address of a flow."""
    address_size = (len(flow) - _PORTS_SIZE) // 2
    return flow[:address_size], flow[address_size:-_PORTS_SIZE]


def packets(flow: bytes, *, quick: bool = False) -> list[bytes]:
    """Build the IP packets that tickle the client of a flow: an ACK (unless `quick`), then a SYN-ACK.

    Connection tracking in front of the client finds the ACK out of its window, so a firewall drops it and a NAT does
    not translate it. It lets a SYN-ACK pass unchecked, which the client answers in the same way (RFC 5961 section 4).
    """
    both_addresses = flow[:-_PORTS_SIZE]
    both_ports = flow[-_PORTS_SIZE:]
    ip_header = _ip_header(both_addresses)
    syn_ack = ip_header + _tcp_header(both_addresses, both_ports, _SYN_ACK)
    if quick:
        return [syn_ack]
    ack = ip_header + _tcp_header(both_addresses, both_ports, _ACK)
    return [ack, syn_ack]


def _ip_header(both_addresses: bytes) -> bytes:
    """Build the IPv4 or IPv6 header for a TCP segment without data."""
    if len(both_addresses) == 2 * IPV4_SIZE:
        # The kernel fills in the identification and the checksum.
        version_and_header_words = 0x45
        total_size = _IPV4_HEADER_SIZE + _TCP_HEADER_SIZE
        fields = struct.pack("!BxH4xBB2x", version_and_header_words, total_size, _TTL, socket.IPPROTO_TCP)
    else:
        version_field = 6 << 28
        fields = struct.pack("!IHBB", version_field, _TCP_HEADER_SIZE, socket.IPPROTO_TCP, _TTL)
    return fields + both_addresses


def _tcp_header(both_addresses: bytes, both_ports: bytes, flags: int) -> bytes:
    """Build a TCP header whose sequence number, acknowledgement number and urgent pointer are 0."""
    data_offset_field = (_TCP_HEADER_SIZE // 4) << 4
    before_checksum = both_ports + struct.pack("!8xBBH", data_offset_field, flags, _TCP_WINDOW)
    pseudo_header = both_addresses + struct.pack("!HH", socket.IPPROTO_TCP, _TCP_HEADER_SIZE)
    return before_checksum + struct.pack("!H2x", checksum(pseudo_header + before_checksum))


class Tickler:
    """Sends tickles without blocking. Announce the address first, so that the clients' answers come to this host."""

    def __init__(self) -> None:
        self._sockets: dict[socket.AddressFamily, socket.socket] = {}

    def close(self) -> None:
        """Close the sockets. `send` opens them again."""
        for raw_socket in self._sockets.values():
            raw_socket.close()
        self._sockets.clear()

    def send(self, flow: bytes, *, quick: bool = False) -> bool:
        """Tickle the client of one flow. Return False if nothing could be sent. See `packets` for `quick`."""
        _, client = addresses(flow)
        family = socket.AF_INET if len(client) == IPV4_SIZE else socket.AF_INET6
        sent = False
        for packet in packets(flow, quick=quick):
            try:
                self._get_or_open_socket(family).sendto(packet, (format_address(client), 0))
                sent = True
            except OSError:
                continue
        return sent

    def _get_or_open_socket(self, family: socket.AddressFamily) -> socket.socket:
        if family not in self._sockets:
            raw_socket = socket.socket(family, socket.SOCK_RAW, socket.IPPROTO_RAW)
            self._sockets[family] = raw_socket
            raw_socket.setblocking(False)  # noqa: FBT003
            # Packets for a client that is down wait for ARP, and count against the buffer meanwhile.
            raw_socket.setsockopt(socket.SOL_SOCKET, _SO_SNDBUFFORCE, 8 << 20)
        return self._sockets[family]
