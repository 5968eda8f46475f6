"""Find open TCP connections in the kernel's conntrack table, with ctnetlink. Many kernels do not list it in /proc.

A busy node has 100,000 entries. pyroute2 would need over twenty times as long for them as this module.
"""

import ipaddress
from collections.abc import Collection

from kubefort_agent import raw_netlink

_DUMP = raw_netlink.message(0x101, raw_netlink.DUMP, bytes(4))  # IPCTNL_MSG_CT_GET, for all IP families
_NFGENMSG_BYTES = 4
# The types of attributes (linux/netfilter/nfnetlink_conntrack.h)
_TUPLE_ORIG = 1
_TUPLE_IP = 1
_IP_V4_SRC = 1
_IP_V4_DST = 2
_IP_V6_SRC = 3
_IP_V6_DST = 4
_PROTOINFO = 4
_PROTOINFO_TCP = 1
_PROTOINFO_TCP_STATE = 1
# From SYN_SENT to LAST_ACK in enum tcp_conntrack. The later states are those of a closed connection.
_OPEN_STATES = range(1, 7)


def destinations_in_use(addresses: Collection[str], ignored_sources: Collection[str]) -> set[str]:
    """Return the `addresses` to which a connection is open, other than from the `ignored_sources` (CIDRs).

    Blocks while it reads the table. Raises OSError.
    """
    addresses_by_packed = {ipaddress.ip_address(address).packed: address for address in addresses}
    ignored_networks = [ipaddress.ip_network(cidr, strict=False) for cidr in ignored_sources]
    in_use: set[str] = set()
    for entry in raw_netlink.query(raw_netlink.NETFILTER, _DUMP):
        fields = raw_netlink.attributes(entry[_NFGENMSG_BYTES:])
        # The addresses as the client sent them, before any NAT.
        ips = raw_netlink.attributes(fields.get(_TUPLE_ORIG, b""), _TUPLE_IP)
        destination = addresses_by_packed.get(ips.get(_IP_V4_DST) or ips.get(_IP_V6_DST, b""))
        if destination is None or destination in in_use or not _is_open_tcp(fields):
            continue
        source = ips.get(_IP_V4_SRC) or ips.get(_IP_V6_SRC, b"")
        if any(ipaddress.ip_address(source) in network for network in ignored_networks):
            continue
        in_use.add(destination)
        if len(in_use) == len(addresses_by_packed):
            break
    return in_use


def _is_open_tcp(fields: dict[int, bytes]) -> bool:
    tcp = raw_netlink.attributes(fields.get(_PROTOINFO, b""), _PROTOINFO_TCP)
    state = tcp.get(_PROTOINFO_TCP_STATE)
    return state is not None and state[0] in _OPEN_STATES
