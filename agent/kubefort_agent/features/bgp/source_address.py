"""Choose the address from which the host opens a BGP session. It is also the next hop of what the session announces.

The reconciler's parts of a file are synchronous, so this does not use pyroute2.
"""

from __future__ import annotations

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


def source(peer: BgpPeer, own: str) -> str:
    """Return the source address for a session, or "" if the host cannot reach the peer now. Raises OSError.

    That is the kernel's choice, with two exceptions. The advertise address `own` comes first among several in the
    peer's subnet. And a peer without `multihop` accepts only an address in its subnet, whatever `src` the route has.
    """
    near = list(adjacent(peer.address))
    if own and canonical(own) in near:
        return canonical(own)
    chosen = by_route(peer.address)
    return chosen if peer.multihop or chosen in near else min(near, default="")


def adjacent(peer: str) -> Iterator[str]:
    """Yield the host's addresses whose subnet, or point-to-point peer, has the address. Raises OSError."""
    wanted = ipaddress.ip_address(peer)
    family = _family(peer)
    request = raw_netlink.message(_GET_ADDRESS, raw_netlink.DUMP, _ADDRESS.pack(family, 0, 0, 0, 0))
    for body in raw_netlink.query(raw_netlink.ROUTE, request):
        found, length, flags, _, _ = _ADDRESS.unpack_from(body)
        if found == family and not (wanted.version == 6 and flags & _TEMPORARY):
            values = raw_netlink.attributes(body[_ADDRESS.size :])
            if _REMOTE in values and wanted in ipaddress.ip_network((values[_REMOTE], length), strict=False):
                yield str(ipaddress.ip_address(values.get(_LOCAL, values[_REMOTE])))


def by_route(destination: str) -> str:
    """Return the kernel's source address for a BGP session with an address, or "" if there is no route."""
    # With a random port, a multipath route would give changing answers.
    return own_addresses.source_towards(destination, BGP_PORT, LISTEN_PORT) or ""


def _family(address: str) -> socket.AddressFamily:
    return socket.AF_INET6 if ":" in address else socket.AF_INET
