"""Answer ARP requests and neighbour solicitations for Service addresses, which are on no interface.

kube-proxy's rules need no local address. Without one, the host's own ports are not reachable at a Service address, and
a process that dies or hangs stops answering at once.
"""

import contextlib
import socket
import struct
from collections import Counter
from collections.abc import Collection, Iterable, Iterator

from kubefort_agent.vip import arp, bpf_filter
from kubefort_agent.vip.codec import IPV4_SIZE, IPV6_SIZE
from kubefort_agent.vip.netlink import NetworkLink

_ETHERTYPE_BY_ADDRESS_SIZE = {IPV4_SIZE: arp.ETHERTYPE_ARP, IPV6_SIZE: arp.ETHERTYPE_IPV6}
_SO_SNDBUFFORCE = 32
# net.core.optmem_max limits the multicast groups of one socket.
_GROUPS_PER_SOCKET = 128
_BATCH = 512


class Responder:
    """The packet socket for the addresses of one IP family on one interface. Raises OSError if it cannot be opened."""

    def __init__(self, link: NetworkLink, address_size: int) -> None:
        self.link = link
        self._address_size = address_size
        self._socket_by_group: dict[bytes, socket.socket] = {}
        self._socket = socket.socket(socket.AF_PACKET, socket.SOCK_RAW | socket.SOCK_CLOEXEC, 0)
        try:
            self._socket.setblocking(False)  # noqa: FBT003
            # All addresses of a failed node are announced in one burst.
            self._socket.setsockopt(socket.SOL_SOCKET, _SO_SNDBUFFORCE, 4 << 20)
        except PermissionError:
            self._socket.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, 4 << 20)
        self._addresses: frozenset[bytes] = frozenset()

    def fileno(self) -> int:
        return self._socket.fileno()

    def close(self) -> None:
        for sock in {self._socket, *self._socket_by_group.values()}:
            sock.close()

    def listen(self, addresses: Collection[bytes]) -> None:
        """Receive the frames that concern these packed addresses. Raises OSError."""
        if self._addresses == frozenset(addresses):
            return
        # The filter compares only the last four bytes of an address.
        suffixes = [int.from_bytes(address[-4:], "big") for address in addresses]
        instructions = bpf_filter.neighbours(self._address_size, low=min(suffixes), high=max(suffixes))
        bpf_filter.attach(self._socket, instructions, discard=False)
        is_first_call = not self._addresses
        if is_first_call:
            self._socket.bind((self.link.name, _ETHERTYPE_BY_ADDRESS_SIZE[self._address_size]))
        self._addresses = frozenset(addresses)
        if self._address_size == IPV6_SIZE:
            self._join_multicast_groups({arp.solicited_node(address) for address in addresses})

    def _join_multicast_groups(self, groups: set[bytes]) -> None:
        """Join the groups to which solicitations are sent. Otherwise switches and the network card drop them."""
        link_index = struct.pack("=i", self.link.index)
        for group in self._socket_by_group.keys() - groups:
            sock = self._socket_by_group.pop(group)
            sock.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_LEAVE_GROUP, group + link_index)

        group_counts = Counter(self._socket_by_group.values())
        for group in groups - self._socket_by_group.keys():
            sock = _socket_for_another_group(group_counts)
            group_counts[sock] += 1
            sock.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_JOIN_GROUP, group + link_index)
            self._socket_by_group[group] = sock

    def frames(self) -> Iterator[bytes]:
        """Yield the frames that other machines sent. The number is limited, so that a flood cannot stall the loop."""
        for _ in range(_BATCH):
            try:
                frame, link_address = self._socket.recvfrom(256)
            except OSError:
                return
            _interface, _protocol, packet_type, _hardware_type, _mac = link_address
            # An interface in promiscuous mode also receives frames for other hosts and other VLANs.
            if packet_type != socket.PACKET_OTHERHOST and frame[arp.SOURCE_MAC] != self.link.mac:
                yield frame

    def send(self, frames: Iterable[bytes]) -> None:
        for frame in frames:
            with contextlib.suppress(OSError):
                self._socket.send(frame)


def _socket_for_another_group(group_counts: Counter[socket.socket]) -> socket.socket:
    """Return a socket that can join one more multicast group. Open a new one if all are full."""
    for sock, count in group_counts.items():
        if count < _GROUPS_PER_SOCKET:
            return sock
    return socket.socket(socket.AF_INET6, socket.SOCK_DGRAM | socket.SOCK_CLOEXEC)
