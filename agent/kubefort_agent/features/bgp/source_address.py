"""Choose the address from which the host opens a BGP session. It is also the next hop of what the session announces.

The reconciler's parts of a file are synchronous, so this does not use pyroute2.
"""

import ipaddress
import socket
import struct
from collections.abc import Iterator

from kubefort.kubeadm.addresses import canonical
from kubefort.model.network.bgp import BGP_PORT, LISTEN_PORT, BgpPeer
from kubefort.system import own_addresses

from kubefort_agent import raw_netlink

# linux/rtnetlink.h and linux/if_addr.h
_GET_ADDRESS = 22
_REMOTE = 1
_LOCAL = 2
_TEMPORARY = 0x1
_ADDRESS = struct.Struct("=4BI")


def source(peer: BgpPeer, advertise_address: str | None) -> str | None:
    """Return the source address for a session, or None if the host cannot reach the peer now. Raises OSError.

    That is the kernel's choice, with two exceptions. The advertise address comes first among several in the peer's
    subnet. And a peer without `multihop` accepts only an address in its subnet, whatever `src` the route has.
    """
    in_peer_subnet = list(adjacent(peer.address))
    if advertise_address and canonical(advertise_address) in in_peer_subnet:
        return canonical(advertise_address)
    kernel_choice = by_route(peer.address)
    if peer.multihop or kernel_choice in in_peer_subnet:
        return kernel_choice
    return min(in_peer_subnet, default=None)


def adjacent(peer: str) -> Iterator[str]:
    """Yield the host's addresses whose subnet, or point-to-point peer, has the address. Raises OSError."""
    peer_address = ipaddress.ip_address(peer)
    family = _family(peer)
    request = raw_netlink.message(_GET_ADDRESS, raw_netlink.DUMP, _ADDRESS.pack(family, 0, 0, 0, 0))
    for body in raw_netlink.query(raw_netlink.ROUTE, request):
        address_family, prefix_length, flags, _, _ = _ADDRESS.unpack_from(body)
        is_temporary = peer_address.version == 6 and flags & _TEMPORARY
        if address_family != family or is_temporary:
            continue
        # On a point-to-point link, _REMOTE is the other end. Elsewhere it is the host's own address.
        attributes = raw_netlink.attributes(body[_ADDRESS.size :])
        if _REMOTE not in attributes:
            continue
        subnet = ipaddress.ip_network((attributes[_REMOTE], prefix_length), strict=False)
        if peer_address in subnet:
            yield str(ipaddress.ip_address(attributes.get(_LOCAL, attributes[_REMOTE])))


def by_route(destination: str) -> str | None:
    """Return the kernel's source address for a BGP session with an address, or None if there is no route."""
    # With a random port, a multipath route would give changing answers.
    return own_addresses.source_towards(destination, BGP_PORT, LISTEN_PORT)


def _family(address: str) -> socket.AddressFamily:
    return socket.AF_INET6 if ":" in address else socket.AF_INET
