"""Probes that the other host's kernel answers, however busy its processes are: ICMP echo and the TCP handshake."""

from __future__ import annotations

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

from kubefort_agent.vip.codec import checksum

_TOKEN = 16
_READS = 1000
"""The most packets that one read takes. The socket receives every ICMP packet for the host."""


class Pinger(contextlib.ExitStack):
    """Sends probes in one IP family. Requires CAP_NET_RAW.

    Attributes:
        replies: (address, size) → the number of echo replies so far.
        ttls: Address → the TTL (IPv6: hop limit) with which its last echo reply arrived.
        expired: The addresses towards which a router has reported that the TTL of a request ran out.
    """

    def __init__(self, *, ipv6: bool, source: str = "") -> None:
        """Raises OSError, also if the host does not have the address `source`."""
        super().__init__()
        self._ipv6 = ipv6
        self._family = socket.AF_INET6 if ipv6 else socket.AF_INET
        protocol = socket.IPPROTO_ICMPV6 if ipv6 else socket.IPPROTO_ICMP
        self._icmp = self.enter_context(socket.socket(self._family, socket.SOCK_RAW | socket.SOCK_NONBLOCK, protocol))
        self._sent: dict[bytes, tuple[str, int]] = {}
        self._connections: defaultdict[str, list[socket.socket]] = defaultdict(list)
        self._results: dict[socket.socket, int] = {}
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

    def _bind(self, own: socket.socket) -> None:
        if self._source:
            own.bind((self._source, 0))

    def echo(self, address: str, size: int, *, ttl: int = -1) -> None:
        """Send an echo request in an IP packet of `size` bytes, at least 64. A failure counts as a lost packet."""
        token = os.urandom(_TOKEN)
        self._sent[token] = address, size
        rest = token[:4] + token.rjust(size - (40 if self._ipv6 else 20) - 8, b"\0")
        kind = b"\x80\0" if self._ipv6 else b"\x08\0"
        option = (socket.IPPROTO_IPV6, socket.IPV6_UNICAST_HOPS) if self._ipv6 else (socket.IPPROTO_IP, socket.IP_TTL)
        self._icmp.setsockopt(*option, ttl)  # -1 is the host's default
        with contextlib.suppress(OSError):  # the kernel computes the checksum of ICMPv6
            self._icmp.sendto(kind + struct.pack("!H", checksum(kind + rest)) + rest, (address, 0))
        self._read()

    def connect(self, address: str, port: int, *, again: bool = False) -> None:
        """Start a TCP handshake, unless there has been one with this address and `again` is not set."""
        if again or not self._connections[address]:
            own = self.enter_context(socket.socket(self._family, socket.SOCK_STREAM | socket.SOCK_NONBLOCK))
            self._bind(own)
            self._connections[address].append(own)
            if (code := own.connect_ex((address, port))) != errno.EINPROGRESS:
                self._results[own] = code

    def refusing(self, addresses: Iterable[str], port: int, seconds: float) -> set[str]:
        """Send each address an empty datagram, and return those that report a closed port within `seconds`."""
        sockets = {}
        for address in addresses:
            own = self.enter_context(socket.socket(self._family, socket.SOCK_DGRAM | socket.SOCK_NONBLOCK))
            with contextlib.suppress(OSError):
                self._bind(own)
                own.connect((address, port))
                own.send(b"")
                sockets[address] = own
        end = time.monotonic() + seconds
        return {
            address
            for address, own in sockets.items()
            if _ready(own, max(end - time.monotonic(), 0), select.POLLERR)
            and own.getsockopt(socket.SOL_SOCKET, socket.SO_ERROR) == errno.ECONNREFUSED
        }

    def handshakes(self, address: str) -> list[int]:
        """Return the results of those that have ended: 0 if the connection was accepted, otherwise an errno."""
        for own in self._connections[address]:
            if own not in self._results and _ready(own, 0):
                self._results[own] = own.getsockopt(socket.SOL_SOCKET, socket.SO_ERROR)
        return [self._results[own] for own in self._connections[address] if own in self._results]

    def handshake(self, address: str) -> int | None:
        """Return the first of `handshakes`, or None without an answer."""
        return next(iter(self.handshakes(address)), None)

    def has_answered(self, address: str) -> bool:
        """Return whether an echo reply has come from an address, or it has accepted or refused a connection."""
        self._read()
        replied = any(each == address for each, _ in self.replies)
        return replied or not {0, errno.ECONNREFUSED}.isdisjoint(self.handshakes(address))

    def wait(self, seconds: float) -> None:
        """Collect replies until all have arrived, or for `seconds`. Those that came while the agent stalled count."""
        end = time.monotonic() + seconds
        while self._sent and (left := end - time.monotonic()) > 0:
            _ready(self._icmp, left, select.POLLIN)
            self._read()
        self._read()

    def _read(self) -> None:
        with contextlib.suppress(BlockingIOError):
            for _ in range(_READS):
                data, ancillary, _, _ = self._icmp.recvmsg(1 << 16, socket.CMSG_SPACE(4))
                message = data if self._ipv6 else data[4 * (data[0] & 15) :]
                # An error message can quote the whole request.
                if message[:1] == (b"\x81" if self._ipv6 else b"\0") and (sent := self._sent.pop(data[-_TOKEN:], None)):
                    self.replies[sent] += 1
                    self.ttls[sent[0]] = int.from_bytes(ancillary[0][2], sys.byteorder) if ancillary else data[8]
                elif message[:2] == (b"\x03\0" if self._ipv6 else b"\x0b\0"):  # Time Exceeded
                    # It may quote no more of the request than its header, which ends with the start of the token.
                    start = message[8 + (40 if self._ipv6 else 20) + 4 :][:4]
                    if token := next((each for each in self._sent if each[:4] == start), None):
                        self.expired.add(self._sent.pop(token)[0])


def _ready(own: socket.socket, seconds: float, event: int = select.POLLOUT) -> bool:
    poll = select.poll()
    poll.register(own, event)
    return bool(poll.poll(seconds * 1000))
