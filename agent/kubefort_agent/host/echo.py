"""Probes that the other host's kernel answers, however busy its processes are: ICMP echo and the TCP handshake."""

from __future__ import annotations

import contextlib
import errno
import os
import select
import socket
import struct
import time
from collections import Counter, defaultdict

from kubefort_agent.vip.codec import checksum

_TOKEN = 16
_READS = 1000
"""The most packets that one read takes. The socket receives every ICMP packet for the host."""


class Prober(contextlib.ExitStack):
    """Sends probes in one IP family. Requires CAP_NET_RAW.

    Attributes:
        replies: (address, size) → the number of echo replies so far.
    """

    def __init__(self, *, ipv6: bool) -> None:
        super().__init__()
        self._ipv6, self._family = ipv6, socket.AF_INET6 if ipv6 else socket.AF_INET
        protocol = socket.IPPROTO_ICMPV6 if ipv6 else socket.IPPROTO_ICMP
        self._icmp = self.enter_context(socket.socket(self._family, socket.SOCK_RAW | socket.SOCK_NONBLOCK, protocol))
        self._sent: dict[bytes, tuple[str, int]] = {}
        self._connections: defaultdict[str, list[socket.socket]] = defaultdict(list)
        self._results: dict[socket.socket, int] = {}
        self.replies: Counter[tuple[str, int]] = Counter()

    def echo(self, address: str, size: int) -> None:
        """Send an echo request in an IP packet of `size` bytes, at least 64. A failure counts as a lost packet."""
        token = os.urandom(_TOKEN)
        self._sent[token] = address, size
        rest = token[:4] + token.rjust(size - (40 if self._ipv6 else 20) - 8, b"\0")
        kind = b"\x80\0" if self._ipv6 else b"\x08\0"
        with contextlib.suppress(OSError):  # the kernel computes the checksum of ICMPv6
            self._icmp.sendto(kind + struct.pack("!H", checksum(kind + rest)) + rest, (address, 0))
        self._read()

    def connect(self, address: str, port: int, *, again: bool = False) -> None:
        """Start a TCP handshake, unless there has been one with this address and `again` is not set."""
        if again or not self._connections[address]:
            own = self.enter_context(socket.socket(self._family, socket.SOCK_STREAM | socket.SOCK_NONBLOCK))
            self._connections[address].append(own)
            if (code := own.connect_ex((address, port))) != errno.EINPROGRESS:
                self._results[own] = code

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
                data = self._icmp.recv(1 << 16)
                kind = data[0] if self._ipv6 else data[4 * (data[0] & 15)]
                # An error message can quote the whole request.
                if kind == (129 if self._ipv6 else 0) and (sent := self._sent.pop(data[-_TOKEN:], None)):
                    self.replies[sent] += 1


def _ready(own: socket.socket, seconds: float, event: int = select.POLLOUT) -> bool:
    poll = select.poll()
    poll.register(own, event)
    return bool(poll.poll(seconds * 1000))
