"""Raw sockets for VRRP (IP protocol 112): multicast or unicast, over IPv4 or IPv6, with TTL 255."""

import socket
import struct
from collections.abc import Iterator

import msgspec

from kubefort_agent.vip import bpf_filter
from kubefort_agent.vip.codec import IPV6_SIZE, PROTOCOL, TTL, pack_address, pack_sender

GROUP_IPV4 = pack_address("224.0.0.18")
GROUP_IPV6 = pack_address("ff02::12")
_MAX_PACKET_SIZE = 2048
_MIN_IPV4_HEADER_SIZE = 20
_SO_MEMINFO = 55
# SO_MEMINFO returns nine counters. The last one counts the dropped packets.
_MEMINFO_DROPS = struct.Struct("=32xI")
_TC_PRIO_INTERACTIVE = 6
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
        self._ipv6 = len(source) == IPV6_SIZE
        self._index = index
        self._total_drops = 0
        self.multicast_group = GROUP_IPV6 if self._ipv6 else GROUP_IPV4
        family = socket.AF_INET6 if self._ipv6 else socket.AF_INET
        self._receiver = socket.socket(family, socket.SOCK_RAW | socket.SOCK_CLOEXEC, PROTOCOL)
        self._sender = socket.socket(family, socket.SOCK_RAW | socket.SOCK_CLOEXEC, PROTOCOL)
        # Receives the packets that the BPF filter rejects, so they can be counted later. IPv6 has no filter.
        self._rejected_receiver = socket.socket(family, socket.SOCK_RAW | socket.SOCK_CLOEXEC, PROTOCOL)
        try:
            self._set_common_options(interface)
            if self._ipv6 or vrid is None:
                self._rejected_receiver.close()
            else:
                bpf_filter.attach(self._receiver, bpf_filter.build_filter(vrid, others=False))
                bpf_filter.attach(self._rejected_receiver, bpf_filter.build_filter(vrid, others=True))
            if self._ipv6:
                self._set_up_ipv6()
            else:
                self._set_up_ipv4()
            self._sender.bind(self._socket_address(source))
        except OSError:
            self.close()
            raise

    def _set_common_options(self, interface: str) -> None:
        for sock in (self._receiver, self._sender, self._rejected_receiver):
            sock.setblocking(False)  # noqa: FBT003
            sock.setsockopt(socket.SOL_SOCKET, _SO_BINDTODEVICE, interface.encode() + b"\0")
        self._receiver.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 1 << 20)
        # The sending socket is never read, so give it no receive buffer to fill.
        self._sender.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 0)
        self._sender.setsockopt(socket.SOL_SOCKET, socket.SO_PRIORITY, _TC_PRIO_INTERACTIVE)

    def _socket_address(self, address: bytes) -> tuple[str, int] | tuple[str, int, int, int]:
        """Convert a packed address for `bind` and `sendto`. There is no port, and IPv6 also names the interface."""
        if self._ipv6:
            return (socket.inet_ntop(socket.AF_INET6, address), 0, 0, self._index)
        return (socket.inet_ntop(socket.AF_INET, address), 0)

    def _set_up_ipv4(self) -> None:
        membership = struct.pack("=4s4si", GROUP_IPV4, bytes(4), self._index)
        self._receiver.setsockopt(socket.IPPROTO_IP, socket.IP_ADD_MEMBERSHIP, membership)
        self._sender.setsockopt(socket.IPPROTO_IP, socket.IP_MULTICAST_IF, membership)
        self._sender.setsockopt(socket.IPPROTO_IP, socket.IP_MULTICAST_TTL, TTL)
        self._sender.setsockopt(socket.IPPROTO_IP, socket.IP_MULTICAST_LOOP, 0)
        self._sender.setsockopt(socket.IPPROTO_IP, socket.IP_TTL, TTL)
        self._sender.setsockopt(socket.IPPROTO_IP, socket.IP_TOS, _INTERNETWORK_CONTROL)

    def _set_up_ipv6(self) -> None:
        membership = GROUP_IPV6 + struct.pack("=i", self._index)
        self._receiver.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_JOIN_GROUP, membership)
        self._receiver.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_RECVHOPLIMIT, 1)
        self._receiver.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_RECVPKTINFO, 1)
        for sock in (self._receiver, self._sender):
            sock.setsockopt(socket.IPPROTO_IPV6, _IPV6_CHECKSUM, _CHECKSUM_OFFSET)
        self._sender.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_MULTICAST_IF, self._index)
        self._sender.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_MULTICAST_HOPS, TTL)
        self._sender.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_MULTICAST_LOOP, 0)
        self._sender.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_UNICAST_HOPS, TTL)
        self._sender.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_TCLASS, _INTERNETWORK_CONTROL)

    def fileno(self) -> int:
        return self._receiver.fileno()

    def close(self) -> None:
        self._receiver.close()
        self._sender.close()
        self._rejected_receiver.close()

    def receive_rejected(self, limit: int) -> Iterator[Packet]:
        """Yield up to `limit` packets that the BPF filter rejected. The buffer is small, so a flood is only sampled."""
        if not _is_open(self._rejected_receiver):
            return
        for _ in range(limit):
            try:
                packet = _parse_ipv4(self._rejected_receiver.recv(_MAX_PACKET_SIZE))
            except BlockingIOError:
                return
            if packet is not None:
                yield packet

    def take_overflow_count(self) -> int:
        """Return how many packets the kernel dropped since the last call because a receive buffer was full."""
        previous_total = self._total_drops
        receivers = (self._receiver, self._rejected_receiver)
        self._total_drops = sum(_count_drops(sock) for sock in receivers if _is_open(sock))
        # The kernel's counters have 32 bits, and wrap around.
        return (self._total_drops - previous_total) % (1 << 32)

    def send(self, payload: bytes, destination: bytes) -> None:
        """Send one packet. Raises OSError if the link is down, the source address is gone or the buffer is full."""
        self._sender.sendto(payload, self._socket_address(destination))

    def receive(self, limit: int) -> Iterator[Packet]:
        """Yield up to `limit` received packets. The limit keeps a flood from starving the timers."""
        for _ in range(limit):
            try:
                packet = self._receive_ipv6() if self._ipv6 else _parse_ipv4(self._receiver.recv(_MAX_PACKET_SIZE))
            except BlockingIOError:
                return
            if packet is not None:
                yield packet

    def _receive_ipv6(self) -> Packet:
        """Read one packet. The kernel strips the IPv6 header, and passes its fields as ancillary data."""
        payload, ancillary, _, sender = self._receiver.recvmsg(_MAX_PACKET_SIZE, 128)
        ttl = 0
        destination = b""
        for level, kind, data in ancillary:
            if level == socket.IPPROTO_IPV6 and kind == socket.IPV6_HOPLIMIT:
                (ttl,) = struct.unpack_from("=i", data)
            elif level == socket.IPPROTO_IPV6 and kind == socket.IPV6_PKTINFO:
                destination = data[:IPV6_SIZE]
        return Packet(pack_sender(sender), destination, ttl, payload, checksum_verified=True)


def _parse_ipv4(data: bytes) -> Packet | None:
    """Split a packet into the fields of its IPv4 header and its payload. Return None if the header is truncated."""
    if not data:
        return None
    header_size = (data[0] & 0x0F) * 4
    if header_size < _MIN_IPV4_HEADER_SIZE or len(data) < header_size:
        return None
    return Packet(
        source=data[12:16], destination=data[16:20], ttl=data[8], payload=data[header_size:], checksum_verified=False
    )


def _is_open(sock: socket.socket) -> bool:
    return sock.fileno() >= 0


def _count_drops(sock: socket.socket) -> int:
    (drops,) = _MEMINFO_DROPS.unpack_from(sock.getsockopt(socket.SOL_SOCKET, _SO_MEMINFO, _MEMINFO_DROPS.size))
    return int(drops)
