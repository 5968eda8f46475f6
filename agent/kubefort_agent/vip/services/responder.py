"""Answer ARP requests and neighbour solicitations for Service addresses, which are on no interface.

kube-proxy's rules need no local address. Without one, the host's own ports are not reachable at a Service address, and
a process that dies or hangs stops answering at once.
"""

from __future__ import annotations

import contextlib
import socket
import struct
from collections import Counter
from collections.abc import Collection, Iterable, Iterator

from kubefort_agent.vip import arp, bpf_filter
from kubefort_agent.vip.netlink import NetworkLink

_PROTOCOLS = {4: 0x0806, 16: 0x86DD}
_SO_SNDBUFFORCE = 32
# net.core.optmem_max limits the multicast groups of one socket.
_GROUPS_PER_SOCKET = 128
_BATCH = 512


class Responder:
    """The packet socket for the addresses of one IP family on one interface. Raises OSError if it cannot be opened."""

    def __init__(self, link: NetworkLink, size: int) -> None:
        self.link = link
        self._size = size
        self._groups: dict[bytes, socket.socket] = {}
        self._socket = socket.socket(socket.AF_PACKET, socket.SOCK_RAW | socket.SOCK_CLOEXEC, 0)
        try:
            self._socket.setblocking(False)
            # All addresses of a failed node are announced in one burst.
            self._socket.setsockopt(socket.SOL_SOCKET, _SO_SNDBUFFORCE, 4 << 20)
        except PermissionError:
            self._socket.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, 4 << 20)
        self._addresses: frozenset[bytes] = frozenset()

    def fileno(self) -> int:
        return self._socket.fileno()

    def close(self) -> None:
        for each in {self._socket, *self._groups.values()}:
            each.close()

    def listen(self, addresses: Collection[bytes]) -> None:
        """Receive the frames that concern these packed addresses. Raises OSError."""
        if self._addresses == frozenset(addresses):
            return
        ends = [int.from_bytes(address[-4:], "big") for address in addresses]
        bpf_filter.attach(self._socket, bpf_filter.neighbours(self._size, min(ends), max(ends)), discard=False)
        if not self._addresses:
            self._socket.bind((self.link.name, _PROTOCOLS[self._size]))
        self._addresses = frozenset(addresses)
        if self._size == 16:
            self._join({arp.solicited_node(address) for address in addresses})

    def _join(self, groups: set[bytes]) -> None:
        """Join the groups to which solicitations are sent. Otherwise switches and the network card drop them."""
        index = struct.pack("=i", self.link.index)
        for group in self._groups.keys() - groups:
            self._groups.pop(group).setsockopt(socket.IPPROTO_IPV6, socket.IPV6_LEAVE_GROUP, group + index)
        used = Counter(self._groups.values())
        for group in groups - self._groups.keys():
            member = next((each for each in used if used[each] < _GROUPS_PER_SOCKET), None)
            member = member or socket.socket(socket.AF_INET6, socket.SOCK_DGRAM | socket.SOCK_CLOEXEC)
            used[member] += 1
            member.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_JOIN_GROUP, group + index)
            self._groups[group] = member

    def frames(self) -> Iterator[bytes]:
        """Yield the frames that other machines sent. The number is limited, so that a flood cannot stall the loop."""
        for _ in range(_BATCH):
            try:
                frame, (_, _, kind, *_) = self._socket.recvfrom(256)
            except OSError:
                return
            # An interface in promiscuous mode also receives frames for other hosts and other VLANs.
            if kind != socket.PACKET_OTHERHOST and frame[6:12] != self.link.mac:
                yield frame

    def send(self, frames: Iterable[bytes]) -> None:
        for frame in frames:
            with contextlib.suppress(OSError):
                self._socket.send(frame)
