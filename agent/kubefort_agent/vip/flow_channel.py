"""The UDP socket on which routers subscribe to the holder's connections and receive them. See flow_messages.py."""

import contextlib
import socket
import sys
from collections.abc import Callable, Iterator

from kubefort.model.network.vip import CONNECTIONS_PORT, VipFile

from kubefort_agent.vip.auth import AuthError
from kubefort_agent.vip.codec import IPV4_SIZE, format_address, pack_address, pack_sender
from kubefort_agent.vip.flow_messages import Codec, Message

_SO_SNDBUFFORCE = 32
_SO_RCVBUFFORCE = 33
_IP_RECVTTL = 12
_BUFFER_SIZE = 2 << 20
# As for advertisements, this TTL proves that the sender is on the same network.
_TTL = 255


class FlowChannel:
    """Sends and receives messages without blocking. `rejected` counts the invalid ones."""

    def __init__(self, config: VipFile, next_sequence_number: Callable[[], int]) -> None:
        self.config = config
        self.codec = Codec()
        self.rejected = 0
        self._next_sequence_number = next_sequence_number
        self._socket: socket.socket | None = None
        self._source = b""
        # What a socket address has after the port: nothing for IPv4, and the flow label and interface index for IPv6.
        self._ipv6_scope: tuple[int, ...] = ()

    def open(self) -> None:
        """Listen on the router's source address, unless the socket is open. Raises OSError."""
        if self._socket is not None:
            return
        self._source = pack_address(self.config.source)
        if len(self._source) == IPV4_SIZE:
            family = socket.AF_INET
            level = socket.IPPROTO_IP
            set_ttl_option = socket.IP_TTL
            receive_ttl_option = _IP_RECVTTL
            self._ipv6_scope = ()
        else:
            family = socket.AF_INET6
            level = socket.IPPROTO_IPV6
            set_ttl_option = socket.IPV6_UNICAST_HOPS
            receive_ttl_option = socket.IPV6_RECVHOPLIMIT
            self._ipv6_scope = (0, socket.if_nametoindex(self.config.vrrp_interface or self.config.interface))
        with contextlib.ExitStack() as close_on_failure:
            udp = close_on_failure.enter_context(socket.socket(family, socket.SOCK_DGRAM | socket.SOCK_NONBLOCK))
            udp.setsockopt(level, set_ttl_option, _TTL)
            udp.setsockopt(level, receive_ttl_option, 1)
            udp.setsockopt(socket.SOL_SOCKET, _SO_SNDBUFFORCE, _BUFFER_SIZE)
            udp.setsockopt(socket.SOL_SOCKET, _SO_RCVBUFFORCE, _BUFFER_SIZE)
            udp.bind((self.config.source, CONNECTIONS_PORT, *self._ipv6_scope))
            close_on_failure.pop_all()
        self._socket = udp

    def close(self) -> None:
        if self._socket is not None:
            self._socket.close()
        self._socket = None

    def send(self, message: Message, to: bytes) -> None:
        """Send a message. One that cannot be sent is lost like any other."""
        if self._socket is not None:
            data = self.codec.encode(self.config, message, self._next_sequence_number(), self._source, to)
            with contextlib.suppress(OSError):
                self._socket.sendto(data, (format_address(to), CONNECTIONS_PORT, *self._ipv6_scope))

    def receive(self, limit: int) -> Iterator[tuple[bytes, Message]]:
        """Read up to `limit` datagrams, and yield the sender and the message of each valid one."""
        for _ in range(limit):
            if self._socket is None:
                return
            try:
                data, ancillary, _, address = self._socket.recvmsg(2048, 64)
            except OSError:
                return
            sender = pack_sender(address)
            # The TTL is the only ancillary data that the socket has asked for.
            ttls = [int.from_bytes(value, sys.byteorder) for _, _, value in ancillary]
            if ttls != [_TTL] or not self._is_allowed_sender(sender):
                self.rejected += 1
                continue
            try:
                message = self.codec.decode(self.config, data, sender, self._source)
            except AuthError:
                self.rejected += 1
                continue
            yield sender, message

    def _is_allowed_sender(self, sender: bytes) -> bool:
        """Return whether the sender is a configured peer. A group that uses multicast has none, and allows any."""
        return not self.config.peers or any(pack_address(peer) == sender for peer in self.config.peers)
