"""Find out why a BGP peer does not answer BIRD's TCP SYN.

A router drops a segment with a wrong or missing MD5 signature as silently as a firewall does. The kernel's counters of
such segments do not help, because BIRD does not listen on the port to which routers connect.
"""

from __future__ import annotations

import asyncio
import contextlib
import errno
import hashlib
import ipaddress
import socket
import struct
from typing import NamedTuple

from kubefort.model.bgp import BGP_PORT
from kubefort.model.status import BgpFailure
from kubefort.system.retry import within

CONNECT_TIMEOUT_S = 4.0
"""The kernel gives up on ARP after 3 seconds."""
INTERVAL_S = 15.0
OTHER_PORT = 9
"""The discard service. A reset from this port shows that the peer is up."""
_SYN, _ACK, _MD5_OPTION = 0x02, 0x10, 19


class Cause(NamedTuple):
    failure: BgpFailure
    evidence: str


UNREACHABLE = Cause(
    BgpFailure.UNREACHABLE, "no answer to ARP or neighbor discovery, or a firewall rejects the connection"
)


class SilentPeer:
    """Probes the peer, and watches for the peer's own attempts to connect, until it is closed.

    Attributes:
        cause: None until the first probe has ended.
        is_up: The peer answered the last probe on another port.
    """

    def __init__(self, source: str, peer: str, password: bytes) -> None:
        self._source, self._peer, self._password = source, peer, password
        self._probed: Cause | None = None
        self._same_password: bool | None = None
        self._signs = self.is_up = False
        self._task = asyncio.ensure_future(self._run())

    def close(self) -> None:
        self._task.cancel()

    @property
    def cause(self) -> Cause | None:
        if self._probed is None or self._probed.failure != BgpFailure.NO_ANSWER or self._same_password is None:
            return self._probed
        if self._same_password:
            return Cause(BgpFailure.FILTERED, "the peer's own attempts to connect show that the passwords agree")
        theirs = ("another password" if self._password else "a password") if self._signs else "no password"
        ours = "" if self._password else ", and the host has none"
        return Cause(BgpFailure.MD5, f"the peer tries to connect with {theirs}{ours}")

    async def _run(self) -> None:
        loop = asyncio.get_running_loop()
        with contextlib.ExitStack() as stack:
            with contextlib.suppress(OSError):  # the probe also works alone
                family = socket.AF_INET6 if ":" in self._peer else socket.AF_INET
                raw = stack.enter_context(socket.socket(family, socket.SOCK_RAW, socket.IPPROTO_TCP))
                raw.setblocking(False)
                raw.bind((self._source, 0))
                raw.connect((self._peer, 0))  # the kernel now passes only the peer's segments
                loop.add_reader(raw, self._receive, raw)
                stack.callback(loop.remove_reader, raw)
            while True:
                bgp, other = await asyncio.gather(self._connect(BGP_PORT), self._connect(OTHER_PORT))
                self.is_up = other in (0, errno.ECONNRESET, errno.ECONNREFUSED)
                self._probed = self._explain(bgp)
                await asyncio.sleep(INTERVAL_S)

    async def _connect(self, port: int) -> int:
        """Connect without a password, and return the errno or 0. ECONNRESET means that the peer accepted and closed."""
        try:
            opening = asyncio.open_connection(self._peer, port, local_addr=(self._source, 0) if self._source else None)
            reader, writer = await within(CONNECT_TIMEOUT_S, opening)
            with contextlib.closing(writer), contextlib.suppress(TimeoutError):
                return 0 if await within(1.0, reader.read(1)) else errno.ECONNRESET
        except OSError as error:
            return error.errno or errno.ETIMEDOUT
        return 0

    def _explain(self, result: int) -> Cause | None:
        match result:
            case 0 if self._password:
                return Cause(BgpFailure.MD5, "the peer accepts a connection without a password, and the host has one")
            case 0:
                return None  # the peer has just come back
            case errno.ECONNRESET:
                return Cause(BgpFailure.REJECTED, "the peer accepts a connection without a password, and closes it")
            case errno.ECONNREFUSED:
                return Cause(BgpFailure.REFUSED, f"nothing listens on port {BGP_PORT}")
            case errno.EHOSTUNREACH | errno.ENETUNREACH | errno.EACCES:
                return UNREACHABLE
        other = "the peer answers on another port" if self.is_up else "another port is silent too, so it may be down"
        return Cause(BgpFailure.NO_ANSWER, f"{other}; the host has {'a' if self._password else 'no'} password")

    def _receive(self, raw: socket.socket) -> None:
        with contextlib.suppress(OSError, IndexError, struct.error):
            packet = raw.recv(2048)
            segment = packet if raw.family == socket.AF_INET6 else packet[4 * (packet[0] & 0x0F) :]
            port, flags = struct.unpack_from("!2xH9xB", segment)
            if port == BGP_PORT and flags & (_SYN | _ACK) == _SYN:
                found = _signature_in(segment)
                expected = self._password and _sign(self._peer, raw.getsockname()[0], segment, self._password)
                self._signs, self._same_password = bool(found), found == expected


def _signature_in(segment: bytes) -> bytes:
    options = segment[20 : 4 * (segment[12] >> 4)]
    while len(options) > 1 and options[0]:
        if options[0] == _MD5_OPTION:
            return options[2:18]
        options = options[1 if options[0] == 1 else max(2, options[1]) :]
    return b""


def _sign(source: str, destination: str, segment: bytes, password: bytes) -> bytes:
    """Return the signature of a TCP segment (RFC 2385 section 2)."""
    pseudo = ipaddress.ip_address(source).packed + ipaddress.ip_address(destination).packed
    if ":" in source:
        pseudo += struct.pack("!II", len(segment), socket.IPPROTO_TCP)
    else:
        pseudo += struct.pack("!HH", socket.IPPROTO_TCP, len(segment))
    header, data = segment[:16] + b"\0\0" + segment[18:20], segment[4 * (segment[12] >> 4) :]
    return hashlib.md5(pseudo + header + data + password, usedforsecurity=False).digest()
