"""The UDP socket on which routers subscribe to the holder's connections and receive them. See flow_messages.py."""

from __future__ import annotations

import contextlib
import socket
import sys
from collections.abc import Callable, Iterator

from kubefort.model.network.vip import CONNECTIONS_PORT, VipFile

from kubefort_agent.vip.auth import AuthError
from kubefort_agent.vip.codec import pack, text
from kubefort_agent.vip.flow_messages import Codec, Message

_SO_SNDBUFFORCE = 32
_SO_RCVBUFFORCE = 33
_IP_RECVTTL = 12
# As for advertisements, this TTL proves that the sender is on the same network.
_TTL = 255


class FlowChannel:
    """Sends and receives messages without blocking. `sequence` returns the next sequence number of this router."""

    def __init__(self, config: VipFile, sequence: Callable[[], int]) -> None:
        self.config = config
        self.codec = Codec()
        self.rejected = 0
        self._sequence = sequence
        self._socket: socket.socket | None = None
        self._source = b""
        self._scope: tuple[int, ...] = ()

    def open(self) -> None:
        """Listen on the router's source address, unless the socket is open. Raises OSError."""
        if self._socket is not None:
            return
        self._source = pack(self.config.source)
        if len(self._source) == 4:
            family = socket.AF_INET
            level = socket.IPPROTO_IP
            options = (socket.IP_TTL, _IP_RECVTTL)
            self._scope = ()
        else:
            family = socket.AF_INET6
            level = socket.IPPROTO_IPV6
            options = (socket.IPV6_UNICAST_HOPS, socket.IPV6_RECVHOPLIMIT)
            self._scope = (0, socket.if_nametoindex(self.config.vrrp_interface or self.config.interface))
        with contextlib.ExitStack() as on_error:
            udp = on_error.enter_context(socket.socket(family, socket.SOCK_DGRAM | socket.SOCK_NONBLOCK))
            udp.setsockopt(level, options[0], _TTL)
            udp.setsockopt(level, options[1], 1)
            for buffer in (_SO_SNDBUFFORCE, _SO_RCVBUFFORCE):
                udp.setsockopt(socket.SOL_SOCKET, buffer, 2 << 20)
            udp.bind((self.config.source, CONNECTIONS_PORT, *self._scope))
            on_error.pop_all()
        self._socket = udp

    def close(self) -> None:
        if self._socket is not None:
            self._socket.close()
        self._socket = None

    def send(self, message: Message, to: bytes) -> None:
        """Send a message. One that cannot be sent is lost like any other."""
        if self._socket is not None:
            data = self.codec.encode(self.config, message, self._sequence(), self._source, to)
            with contextlib.suppress(OSError):
                self._socket.sendto(data, (text(to), CONNECTIONS_PORT, *self._scope))

    def receive(self, limit: int) -> Iterator[tuple[bytes, Message]]:
        """Read up to `limit` datagrams, and yield the sender and the message of each valid one."""
        for _ in range(limit):
            if self._socket is None:
                return
            try:
                data, ancillary, _, address = self._socket.recvmsg(2048, 64)
            except OSError:
                return
            sender = pack(address[0].partition("%")[0])
            routed = [int.from_bytes(value, sys.byteorder) for _, _, value in ancillary] != [_TTL]
            if routed or (self.config.peers and sender not in map(pack, self.config.peers)):
                self.rejected += 1
                continue
            try:
                message = self.codec.decode(self.config, data, sender, self._source)
            except AuthError:
                self.rejected += 1
                continue
            yield sender, message
