"""The `bgp` settings, and the names that BIRD's configuration shares with the code around it. No I/O.

A host announces the routes in the kernel routing table ANNOUNCE_TABLE. BIRD learns that table and exports it to the
host's peers, so BIRD's configuration changes only with the settings.
"""

import ipaddress
from collections.abc import Mapping
from enum import IntEnum
from pathlib import Path
from typing import Literal, Protocol

from msgspec import field
from msgspec.structs import replace

from kubefort.model.document import Document

AddressMode = Literal["layer2", "bgp"]

COMPONENT = "bird"
UNIT = "kubefort-bird.service"
CONTROL_SOCKET = Path("/run/kubefort-bird/bird.ctl")
BGP_PORT = 179
LISTEN_PORT = 7179
"""BIRD always listens. Hosts open the sessions, so this port only keeps BGP_PORT free for the host's owner."""
BFD_PORT = 3784
MULTIHOP_BFD_PORT = 4784

ANNOUNCE_TABLE = 17900
"""No rule consults this table, so its routes affect no packet. Write them as blackhole routes, with any protocol
except `kernel` and `bird`, which BIRD ignores."""

BFD_PROTOCOL = "liveness"
"""The name of BIRD's BFD protocol, which exists only if a peer of the host has `bfd`."""


class Preference(IntEnum):
    """The metric of a route in ANNOUNCE_TABLE. Routers use the hosts that announce a prefix with the lowest one.

    If a prefix has several routes, the lowest metric counts. So add the new route before deleting the old one.
    """

    NORMAL = 100
    REDUCED = 200
    """The host answers slowly."""
    LEAVING = 300
    """The host is about to withdraw the route (RFC 8326)."""


YIELDING = 150
"""The metric of a route on its way from NORMAL to another preference. Other racks' routers stop using it, but the
host's own router does not. If that router turned to the spine first, the spine would send the packets back."""


class BgpPeer(Document, frozen=True):
    """A router to which hosts announce addresses."""

    address: str
    """IP address of the router, in a subnet of its hosts unless `multihop` is set. The session carries the routes of
    this IP family."""
    remote_as: int = field(name="as")
    """AS number of the router. If it is the local AS, the session is iBGP."""
    local_as: int = field(default=0, name="localAS")
    """AS number of the hosts in this session. If 0, `bgp.localAS`."""
    host_selector: dict[str, str] = {}
    """Labels that a host must have to use this peer. Without `hostSelector` and `hosts`, every host uses it."""
    hosts: tuple[str, ...] = ()
    """Names of the hosts that use this peer, instead of `hostSelector`."""
    password_file: str = ""
    """File with the TCP MD5 password, relative to cluster.yaml."""
    bfd: bool = False
    """Whether BFD detects a failed host or router. The router must enable it too."""
    multihop: int = 0
    """Most hops to a router that is in no subnet of the host, from 1 to 255. If 0, the router must be in one."""

    @property
    def bfd_port(self) -> int | None:
        """Return the UDP port on which the host receives BFD from this peer, or None without BFD."""
        if not self.bfd:
            return None
        return MULTIHOP_BFD_PORT if self.multihop else BFD_PORT

    @property
    def protocol(self) -> str:
        """Return the name of the session in BIRD, such as `peer_10_0_1_1` or `peer_fd00__1`."""
        return "peer_" + str(ipaddress.ip_address(self.address)).replace(".", "_").replace(":", "_")


class Bfd(Document, frozen=True):
    """The timers of BFD. A session fails after `intervalMs` times `multiplier` without a packet."""

    interval_ms: int = 100
    """Milliseconds between packets, from 10 to 10000."""
    multiplier: int = 5
    """Number of packets that may be missed, from 2 to 255."""


class BgpHost(Protocol):
    """A Node, a HostEntry or a host's record."""

    @property
    def name(self) -> str: ...
    @property
    def labels(self) -> Mapping[str, str]: ...


class Bgp(Document, frozen=True):
    """The BGP sessions of the hosts."""

    local_as: int = field(name="localAS")
    """AS number of the hosts."""
    peers: tuple[BgpPeer, ...]
    """Routers. A host without a peer does not run BIRD."""
    bfd: Bfd = Bfd()
    """Timers for the peers that have `bfd: true`."""
    communities: tuple[str, ...] = ()
    """Standard (`65000:100`) and large (`65000:1:2`) communities to add to every announcement."""
    announce_pod_ranges: bool = False
    """Whether each host announces its pod range."""
    accept_routes: bool = False
    """Whether hosts use the routes that their peers announce. Routes from a peer with `multihop` are not used."""
    announce_host_addresses: bool = False
    """Whether each host announces its advertise address. Use it if that address is on the loopback interface."""

    def peers_of(self, host: BgpHost) -> tuple[BgpPeer, ...]:
        """Return the peers of a host. If several entries for the host have the same address, the first one counts."""
        # `protocol` is the same for all spellings of one address.
        peers_by_protocol: dict[str, BgpPeer] = {}
        for peer in self.peers:
            matches_name = not peer.hosts or host.name in peer.hosts
            if matches_name and peer.host_selector.items() <= host.labels.items():
                peers_by_protocol.setdefault(peer.protocol, peer)
        return tuple(peers_by_protocol.values())


def of_host(settings: Bgp | None, host: BgpHost) -> Bgp | None:
    """Return the settings that a host gets. They have only its peers, so that it can fetch no other password."""
    if settings is None:
        return None
    peers = tuple(replace(peer, hosts=(), host_selector={}) for peer in settings.peers_of(host))
    return replace(settings, peers=peers)


def peers_of(settings: Bgp | None, host: BgpHost) -> tuple[BgpPeer, ...]:
    """Return the peers of a host, or () if BGP is off."""
    return settings.peers_of(host) if settings else ()


def passwords_of(settings: Bgp | None, host: BgpHost) -> set[str]:
    """Return the password files that a host gets."""
    return {peer.password_file for peer in peers_of(settings, host) if peer.password_file}


def reveals_password(settings: Bgp | None, key: str, value: str | None) -> bool:
    """Return whether setting a label, or removing it with None, can help any host to get a peer's password."""
    if settings is None:
        return False
    for index, peer in enumerate(settings.peers):
        if key not in peer.host_selector:
            continue
        can_start_matching = peer.host_selector[key] == value
        if can_start_matching:
            if peer.password_file:
                return True
        else:
            # A host that no longer matches this entry gets a later one with the same address. `protocol` is the
            # session's name in BIRD, which is the same for all spellings of one address.
            later_peers = settings.peers[index + 1 :]
            if any(later.password_file and later.protocol == peer.protocol for later in later_peers):
                return True
    return False
