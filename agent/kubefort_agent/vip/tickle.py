"""Make clients reset TCP connections that no longer exist on this host ("tickle ACKs", as in Samba's CTDB).

A client answers a segment with a wrong sequence number with an ACK that has the right one (RFC 9293 section 3.10.7.4).
This host has no such connection, so its kernel replies with a reset that the client accepts. A connection that does
exist on this host is not affected.

A flow is a byte string in wire order: server address, client address, server port, client port.
"""

from __future__ import annotations

import socket
import struct

from kubefort_agent.vip.codec import checksum, text

FLOW_SIZES = (12, 36)
"""The size of an IPv4 flow and of an IPv6 flow."""

_ACK = 0x10
_SYN_ACK = 0x12
_TTL = 64
_SO_SNDBUFFORCE = 32


def addresses(one: bytes) -> tuple[bytes, bytes]:
    """Return the packed server address and client address of a flow."""
    size = (len(one) - 4) // 2
    return one[:size], one[size:-4]


def packets(one: bytes, quick: bool = False) -> list[bytes]:
    """Build the IP packets that tickle the client of a flow: an ACK (unless `quick`), then a SYN-ACK.

    Connection tracking in front of the client finds the ACK out of its window, so a firewall drops it and a NAT does
    not translate it. It lets a SYN-ACK pass unchecked, which the client answers in the same way (RFC 5961 section 4).
    """
    pair = one[:-4]
    ports = one[-4:]
    if len(pair) == 8:
        # The kernel fills in the identification and the checksum.
        header = struct.pack("!BBHIBBH", 0x45, 0, 40, 0, _TTL, socket.IPPROTO_TCP, 0) + pair
    else:
        header = struct.pack("!IHBB", 6 << 28, 20, socket.IPPROTO_TCP, _TTL) + pair
    built = []
    for flags in (_SYN_ACK,) if quick else (_ACK, _SYN_ACK):
        start = ports + struct.pack("!IIBBH", 0, 0, 5 << 4, flags, 1024)
        total = checksum(pair + struct.pack("!HH", socket.IPPROTO_TCP, 20) + start)
        built.append(header + start + struct.pack("!HH", total, 0))
    return built


class Tickler:
    """Sends tickles without blocking. Announce the address first, so that the clients' answers come to this host."""

    def __init__(self) -> None:
        self._sockets: dict[int, socket.socket] = {}

    def close(self) -> None:
        """Close the sockets. `send` opens them again."""
        while self._sockets:
            self._sockets.popitem()[1].close()

    def send(self, one: bytes, quick: bool = False) -> bool:
        """Tickle the client of one flow. Return False if nothing could be sent."""
        _, client = addresses(one)
        sent = False
        for packet in packets(one, quick):
            try:
                self._socket(len(client)).sendto(packet, (text(client), 0))
                sent = True
            except OSError:
                continue
        return sent

    def _socket(self, size: int) -> socket.socket:
        if size not in self._sockets:
            family = socket.AF_INET if size == 4 else socket.AF_INET6
            raw = self._sockets[size] = socket.socket(family, socket.SOCK_RAW, socket.IPPROTO_RAW)
            raw.setblocking(False)
            # Packets for a client that is down wait for ARP, and count against the buffer meanwhile.
            raw.setsockopt(socket.SOL_SOCKET, _SO_SNDBUFFORCE, 8 << 20)
        return self._sockets[size]
