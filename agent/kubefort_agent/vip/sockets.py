"""Raw sockets for VRRP (IP protocol 112): multicast or unicast, over IPv4 or IPv6, with TTL 255."""

from __future__ import annotations

import socket
import struct
from collections.abc import Iterator

import msgspec

from kubefort_agent.vip import bpf_filter
from kubefort_agent.vip.codec import PROTOCOL, pack

GROUP_IPV4 = pack("224.0.0.18")
GROUP_IPV6 = pack("ff02::12")
_SO_MEMINFO = 55
_SO_BINDTODEVICE = 25
_INTERNETWORK_CONTROL = 0xC0
_IPV6_CHECKSUM = 7
_CHECKSUM_OFFSET = 6


class Packet(msgspec.Struct, frozen=True):
    """A received IP payload with packed addresses. `checksum_verified` is true if the kernel verified it (IPv6)."""

    source: bytes
    destination: bytes
    ttl: int
    payload: bytes
    checksum_verified: bool


class VrrpSockets:
    """The sockets of one virtual router on one interface. If `vrid` is None, they receive every group.

    Raises OSError if the sockets cannot be opened.
    """

    def __init__(self, interface: str, index: int, source: bytes, vrid: int | None = None) -> None:
        self._ipv6 = len(source) == 16
        self._index = index
        self._overflowed = 0
        self.group = GROUP_IPV6 if self._ipv6 else GROUP_IPV4
        family = socket.AF_INET6 if self._ipv6 else socket.AF_INET
        self._in = socket.socket(family, socket.SOCK_RAW | socket.SOCK_CLOEXEC, PROTOCOL)
        self._out = socket.socket(family, socket.SOCK_RAW | socket.SOCK_CLOEXEC, PROTOCOL)
        # Receives the packets that the BPF filter rejects, so they can be counted later. IPv6 has no filter.
        self._rejected = socket.socket(family, socket.SOCK_RAW | socket.SOCK_CLOEXEC, PROTOCOL)
        try:
            for sock in (self._in, self._out, self._rejected):
                sock.setblocking(False)
                sock.setsockopt(socket.SOL_SOCKET, _SO_BINDTODEVICE, interface.encode() + b"\0")
            self._in.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 1 << 20)
            # The sending socket is never read, so give it no receive buffer to fill.
            self._out.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 0)
            self._out.setsockopt(socket.SOL_SOCKET, socket.SO_PRIORITY, 6)
            if self._ipv6 or vrid is None:
                self._rejected.close()
            else:
                bpf_filter.attach(self._in, bpf_filter.build_filter(vrid, others=False))
                bpf_filter.attach(self._rejected, bpf_filter.build_filter(vrid, others=True))
            if self._ipv6:
                self._set_up_ipv6()
                self._out.bind((socket.inet_ntop(family, source), 0, 0, index))
            else:
                self._set_up_ipv4()
                self._out.bind((socket.inet_ntop(family, source), 0))
        except OSError:
            self.close()
            raise

    def _set_up_ipv4(self) -> None:
        member = struct.pack("=4s4si", GROUP_IPV4, bytes(4), self._index)
        self._in.setsockopt(socket.IPPROTO_IP, socket.IP_ADD_MEMBERSHIP, member)
        self._out.setsockopt(socket.IPPROTO_IP, socket.IP_MULTICAST_IF, member)
        self._out.setsockopt(socket.IPPROTO_IP, socket.IP_MULTICAST_TTL, 255)
        self._out.setsockopt(socket.IPPROTO_IP, socket.IP_MULTICAST_LOOP, 0)
        self._out.setsockopt(socket.IPPROTO_IP, socket.IP_TTL, 255)
        self._out.setsockopt(socket.IPPROTO_IP, socket.IP_TOS, _INTERNETWORK_CONTROL)

    def _set_up_ipv6(self) -> None:
        member = GROUP_IPV6 + struct.pack("=i", self._index)
        self._in.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_JOIN_GROUP, member)
        self._in.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_RECVHOPLIMIT, 1)
        self._in.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_RECVPKTINFO, 1)
        for sock in (self._in, self._out):
            sock.setsockopt(socket.IPPROTO_IPV6, _IPV6_CHECKSUM, _CHECKSUM_OFFSET)
        self._out.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_MULTICAST_IF, self._index)
        self._out.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_MULTICAST_HOPS, 255)
        self._out.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_MULTICAST_LOOP, 0)
        self._out.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_UNICAST_HOPS, 255)
        self._out.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_TCLASS, _INTERNETWORK_CONTROL)

    def fileno(self) -> int:
        return self._in.fileno()

    def close(self) -> None:
        self._in.close()
        self._out.close()
        self._rejected.close()

    def rejected(self, limit: int) -> Iterator[Packet]:
        """Yield up to `limit` packets that the BPF filter rejected. The buffer is small, so a flood is only sampled."""
        try:
            for _ in range(limit if self._rejected.fileno() >= 0 else 0):
                packet = _parse_ipv4(self._rejected.recv(2048))
                if packet:
                    yield packet
        except BlockingIOError:
            return

    def overflowed(self) -> int:
        """Return how many packets the kernel dropped since the last call because a receive buffer was full."""
        socks = [sock for sock in (self._in, self._rejected) if sock.fileno() >= 0]
        total = sum(
            struct.unpack_from("=I", sock.getsockopt(socket.SOL_SOCKET, _SO_MEMINFO, 36), 32)[0] for sock in socks
        )
        self._overflowed, before = total, self._overflowed
        return int(total - before) % (1 << 32)

    def send(self, payload: bytes, destination: bytes) -> None:
        """Send one packet. Raises OSError if the link is down, the source address is gone or the buffer is full."""
        if self._ipv6:
            self._out.sendto(payload, (socket.inet_ntop(socket.AF_INET6, destination), 0, 0, self._index))
        else:
            self._out.sendto(payload, (socket.inet_ntop(socket.AF_INET, destination), 0))

    def receive(self, limit: int) -> Iterator[Packet]:
        """Yield up to `limit` received packets. The limit keeps a flood from starving the timers."""
        for _ in range(limit):
            try:
                packet = self._receive_ipv6() if self._ipv6 else _parse_ipv4(self._in.recv(2048))
            except BlockingIOError:
                return
            if packet:
                yield packet

    def _receive_ipv6(self) -> Packet | None:
        payload, ancillary, _, sender = self._in.recvmsg(2048, 128)
        ttl = 0
        destination = b""
        for level, kind, data in ancillary:
            if level == socket.IPPROTO_IPV6 and kind == socket.IPV6_HOPLIMIT:
                ttl = struct.unpack_from("=i", data)[0]
            elif level == socket.IPPROTO_IPV6 and kind == socket.IPV6_PKTINFO:
                destination = data[:16]
        return Packet(pack(sender[0].partition("%")[0]), destination, ttl, payload, True)


def _parse_ipv4(data: bytes) -> Packet | None:
    size = (data[0] & 15) * 4 if data else 0
    if size < 20 or len(data) < size:
        return None
    return Packet(data[12:16], data[16:20], data[8], data[size:], False)
