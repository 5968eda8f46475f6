"""Probes that the other host's kernel answers, however busy its processes are: ICMP echo and the TCP handshake."""

import contextlib
import errno
import os
import select
import socket
import struct
import sys
import time
from collections import Counter, defaultdict
from collections.abc import Iterable
from typing import NamedTuple

from kubefort_agent.vip.codec import checksum

_TOKEN_BYTES = 16
"""Each echo request ends with a random token, by which its reply is recognized."""
_TOKEN_PREFIX_BYTES = 4
"""The start of the token is also the request's identifier and sequence number, the end of its ICMP header."""
_ICMP_HEADER_BYTES = 8
_IPV4_TTL_OFFSET = 8
_DEFAULT_TTL = -1
"""Tells the kernel to use the host's default."""
_MAX_READS = 1000
"""The most packets that one read takes. The socket receives every ICMP packet for the host."""


class _IcmpVersion(NamedTuple):
    """What differs between IPv4 and IPv6. A request and Time Exceeded are given as type and code, a reply as type."""

    ip_header_bytes: int
    echo_request: bytes
    echo_reply: bytes
    time_exceeded: bytes


_ICMP_V4 = _IcmpVersion(ip_header_bytes=20, echo_request=b"\x08\0", echo_reply=b"\0", time_exceeded=b"\x0b\0")
_ICMP_V6 = _IcmpVersion(ip_header_bytes=40, echo_request=b"\x80\0", echo_reply=b"\x81", time_exceeded=b"\x03\0")


class Pinger(contextlib.ExitStack):
    """Sends probes in one IP family. Requires CAP_NET_RAW.

    Attributes:
        replies: (address, size) → the number of echo replies so far.
        ttls: Address → the TTL (IPv6: hop limit) with which its last echo reply arrived.
        expired: The addresses towards which a router has reported that the TTL of a request ran out.
    """

    def __init__(self, *, ipv6: bool, source: str | None = None) -> None:
        """Raises OSError, also if the host does not have the address `source`."""
        super().__init__()
        self._ipv6 = ipv6
        self._version = _ICMP_V6 if ipv6 else _ICMP_V4
        self._family = socket.AF_INET6 if ipv6 else socket.AF_INET
        protocol = socket.IPPROTO_ICMPV6 if ipv6 else socket.IPPROTO_ICMP
        self._icmp = self.enter_context(socket.socket(self._family, socket.SOCK_RAW | socket.SOCK_NONBLOCK, protocol))
        # Token → the address and the size of its request.
        self._unanswered: dict[bytes, tuple[str, int]] = {}
        self._connections: defaultdict[str, list[socket.socket]] = defaultdict(list)
        self._handshake_results: dict[socket.socket, int] = {}
        self.replies: Counter[tuple[str, int]] = Counter()
        self.ttls: dict[str, int] = {}
        self.expired: set[str] = set()
        self._source = source
        if ipv6:
            self._icmp.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_RECVHOPLIMIT, 1)
        try:
            self._bind(self._icmp)
        except OSError:
            self.close()
            raise

    def _bind(self, sock: socket.socket) -> None:
        if self._source:
            sock.bind((self._source, 0))

    def echo(self, address: str, size: int, *, ttl: int = _DEFAULT_TTL) -> None:
        """Send an echo request in an IP packet of `size` bytes, at least 64. A failure counts as a lost packet."""
        token = os.urandom(_TOKEN_BYTES)
        self._unanswered[token] = (address, size)
        payload_bytes = size - self._version.ip_header_bytes - _ICMP_HEADER_BYTES
        after_checksum = token[:_TOKEN_PREFIX_BYTES] + token.rjust(payload_bytes, b"\0")
        type_and_code = self._version.echo_request
        # For IPv6, the kernel replaces this checksum.
        packet = type_and_code + struct.pack("!H", checksum(type_and_code + after_checksum)) + after_checksum
        if self._ipv6:
            self._icmp.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_UNICAST_HOPS, ttl)
        else:
            self._icmp.setsockopt(socket.IPPROTO_IP, socket.IP_TTL, ttl)
        with contextlib.suppress(OSError):
            self._icmp.sendto(packet, (address, 0))
        self._read()

    def connect(self, address: str, port: int, *, again: bool = False) -> None:
        """Start a TCP handshake, unless there has been one with this address and `again` is not set."""
        if again or not self._connections[address]:
            sock = self.enter_context(socket.socket(self._family, socket.SOCK_STREAM | socket.SOCK_NONBLOCK))
            self._bind(sock)
            self._connections[address].append(sock)
            code = sock.connect_ex((address, port))
            if code != errno.EINPROGRESS:
                self._handshake_results[sock] = code

    def refusing(self, addresses: Iterable[str], port: int, seconds: float) -> set[str]:
        """Send each address an empty datagram, and return those that report a closed port within `seconds`."""
        sockets = {}
        for address in addresses:
            sock = self.enter_context(socket.socket(self._family, socket.SOCK_DGRAM | socket.SOCK_NONBLOCK))
            with contextlib.suppress(OSError):
                self._bind(sock)
                sock.connect((address, port))
                sock.send(b"")
                sockets[address] = sock
        deadline = time.monotonic() + seconds
        refused = set()
        for address, sock in sockets.items():
            remaining_s = max(deadline - time.monotonic(), 0)
            has_error = _wait_for_event(sock, remaining_s, select.POLLERR)
            if has_error and sock.getsockopt(socket.SOL_SOCKET, socket.SO_ERROR) == errno.ECONNREFUSED:
                refused.add(address)
        return refused

    def handshakes(self, address: str) -> list[int]:
        """Return the result of each finished TCP handshake with an address: 0 if accepted, otherwise an errno."""
        for sock in self._connections[address]:
            if sock not in self._handshake_results and _wait_for_event(sock, 0, select.POLLOUT):
                self._handshake_results[sock] = sock.getsockopt(socket.SOL_SOCKET, socket.SO_ERROR)
        return [self._handshake_results[sock] for sock in self._connections[address] if sock in self._handshake_results]

    def handshake(self, address: str) -> int | None:
        """Return the first of `handshakes`, or None without an answer."""
        return next(iter(self.handshakes(address)), None)

    def has_answered(self, address: str) -> bool:
        """Return whether an echo reply has come from an address, or it has accepted or refused a connection."""
        self._read()
        if any(sender == address for sender, _ in self.replies):
            return True
        return any(result in (0, errno.ECONNREFUSED) for result in self.handshakes(address))

    def wait(self, seconds: float) -> None:
        """Collect replies until all have arrived, or for `seconds`. Those that came while the agent stalled count."""
        deadline = time.monotonic() + seconds
        while self._unanswered:
            remaining_s = deadline - time.monotonic()
            if remaining_s <= 0:
                break
            _wait_for_event(self._icmp, remaining_s, select.POLLIN)
            self._read()
        self._read()

    def _read(self) -> None:
        """Record the ICMP messages that have arrived, without waiting."""
        with contextlib.suppress(BlockingIOError):
            for _ in range(_MAX_READS):
                packet, ancillary, _, _ = self._icmp.recvmsg(1 << 16, socket.CMSG_SPACE(4))
                message = packet if self._ipv6 else _without_ipv4_header(packet)
                # The token alone does not prove a reply, because an error message can quote the whole request.
                if message.startswith(self._version.echo_reply):
                    self._record_reply(packet, ancillary)
                elif message.startswith(self._version.time_exceeded):
                    self._record_expiry(message)

    def _record_reply(self, packet: bytes, ancillary: list[tuple[int, int, bytes]]) -> None:
        request = self._unanswered.pop(packet[-_TOKEN_BYTES:], None)
        if request is None:  # a duplicate, or the reply to another process
            return
        address, size = request
        self.replies[address, size] += 1
        if ancillary:  # IPv6 reports the hop limit there
            _, _, hop_limit = ancillary[0]
            self.ttls[address] = int.from_bytes(hop_limit, sys.byteorder)
        else:
            self.ttls[address] = packet[_IPV4_TTL_OFFSET]

    def _record_expiry(self, message: bytes) -> None:
        """Record a Time Exceeded message. It may quote no more of the request than its IP and ICMP headers."""
        request = message[_ICMP_HEADER_BYTES + self._version.ip_header_bytes :]
        token_prefix = request[_ICMP_HEADER_BYTES - _TOKEN_PREFIX_BYTES : _ICMP_HEADER_BYTES]
        for token in self._unanswered:
            if token[:_TOKEN_PREFIX_BYTES] == token_prefix:
                address, _ = self._unanswered.pop(token)
                self.expired.add(address)
                return


def _without_ipv4_header(packet: bytes) -> bytes:
    header_words = packet[0] & 0x0F
    return packet[4 * header_words :]


def _wait_for_event(sock: socket.socket, seconds: float, event: int) -> bool:
    """Return whether the socket has the poll event, or an error, within `seconds`."""
    poll = select.poll()
    poll.register(sock, event)
    return bool(poll.poll(seconds * 1000))
