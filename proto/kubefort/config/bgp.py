"""Validate `bgp`, and that the hosts which must announce an address have a peer for it."""

import re
from collections.abc import Iterable, Iterator

from kubefort.config.problem import ConfigProblem
from kubefort.kubeadm.addresses import ip_version, parse_address
from kubefort.model.network.bgp import Bgp, BgpPeer, peers_of
from kubefort.model.settings.cluster import CONTROL_PLANE, Cluster, HostEntry

MAX_PEERS = 1024
MAX_PEERS_OF_HOST = 16
MAX_COMMUNITIES = 32
PASSWORD_RULE = "1 to 80 printable ASCII characters, without double quotes and backslashes"  # noqa: S105
_MAX_HOST_PROBLEMS = 10
"""The most problems of hosts that are reported."""
_MAX_AS_NUMBER = 2**32 - 2
_AS_TRANS = 23456
"""Reserved as the placeholder for 4-byte AS numbers (RFC 6793)."""


def is_password(content: bytes) -> bool:
    """Return whether the kernel accepts a TCP MD5 password (RFC 2385), and BIRD's configuration can hold it."""
    return re.fullmatch(rb"[ !#-\[\]-~]{1,80}", content) is not None


def problems(cluster: Cluster, hosts: Iterable[HostEntry] = ()) -> list[ConfigProblem]:
    """Return the problems of the BGP settings. If those are valid, also check that `hosts` get the peers they need."""
    if cluster.bgp is None:
        if cluster.vip is None or cluster.vip.mode != "bgp":
            return []
        message = "bgp requires the setting `bgp`; add your routers there, or apply `mode: layer2` before you remove it"
        return [ConfigProblem("vip.mode", message)]

    reported = list(setting_problems(cluster.bgp))
    if cluster.bgp.announce_pod_ranges and cluster.pod_network != "routed":
        message = f"requires podNetwork: routed, found {cluster.pod_network}"
        reported.append(ConfigProblem("bgp.announcePodRanges", message))
    if not reported:
        for host in hosts:
            reported += host_problems(cluster, host)
        reported = reported[:_MAX_HOST_PROBLEMS]
    reported += _accept_routes_problems(cluster.bgp)
    return reported


def _accept_routes_problems(settings: Bgp) -> Iterator[ConfigProblem]:
    """Yield a warning if hosts cannot use the routes of some peers, and an error if they can use those of none."""
    multihop_peers = [peer for peer in settings.peers if peer.multihop]
    if settings.accept_routes and multihop_peers:
        is_every_peer = len(multihop_peers) == len(settings.peers)
        message = f"hosts cannot use routes from a peer with multihop, such as {multihop_peers[0].address!r}"
        yield ConfigProblem("bgp.acceptRoutes", message, "error" if is_every_peer else "warning")


def setting_problems(settings: Bgp) -> Iterator[ConfigProblem]:
    """Yield an error for each value that BIRD's configuration cannot hold."""
    yield from _as_number_problems("bgp.localAS", settings.local_as)
    if not 1 <= len(settings.peers) <= MAX_PEERS:
        yield ConfigProblem("bgp.peers", f"needs 1 to {MAX_PEERS} entries; to turn BGP off, set bgp: null")
    for number, peer in enumerate(settings.peers[:MAX_PEERS]):
        yield from _peer_problems(f"bgp.peers[{number}]", peer)
    if not 10 <= settings.bfd.interval_ms <= 10000:
        yield ConfigProblem("bgp.bfd.intervalMs", f"{settings.bfd.interval_ms} must be between 10 and 10000")
    if not 2 <= settings.bfd.multiplier <= 255:
        yield ConfigProblem("bgp.bfd.multiplier", f"{settings.bfd.multiplier} must be between 2 and 255")
    if len(settings.communities) > MAX_COMMUNITIES:
        yield ConfigProblem(
            "bgp.communities", f"has {len(settings.communities)} entries (expected at most {MAX_COMMUNITIES})"
        )
    for number, text in enumerate(settings.communities[:MAX_COMMUNITIES]):
        if not _is_community(text):
            expected = 'two 16-bit numbers, such as "65000:100", or three 32-bit numbers'
            yield ConfigProblem(f"bgp.communities[{number}]", f"{text!r} must be {expected}")


def _is_community(text: str) -> bool:
    """Return whether `text` is a standard community (two 16-bit numbers) or a large one (three 32-bit numbers)."""
    if not re.fullmatch(r"[0-9]{1,10}(:[0-9]{1,10}){1,2}", text):
        return False
    numbers = [int(part) for part in text.split(":")]
    limit = 2**16 if len(numbers) == 2 else 2**32
    return max(numbers) < limit


def host_problems(cluster: Cluster, host: HostEntry) -> Iterator[ConfigProblem]:
    """Yield an error for each address or range that a host must announce, but for which it has no peer."""
    peers = peers_of(cluster.bgp, host)
    peer_families = {ip_version(peer.address) for peer in peers}
    must_announce: list[str] = []
    if cluster.bgp and cluster.bgp.announce_pod_ranges:
        must_announce += cluster.pod_subnets
    if cluster.vip is not None and cluster.vip.mode == "bgp" and host.role == CONTROL_PLANE:
        must_announce.append(cluster.vip.address)

    for destination in must_announce:
        family = ip_version(destination)
        if family in peer_families:
            continue
        is_subnet = "/" in destination
        description = f"its range of {destination}" if is_subnet else destination
        message = f"host {host.name} must announce {description}, but has no IPv{family} peer"
        yield ConfigProblem("bgp.peers", f"{message}; add one, or give the host the labels of a peer's hostSelector")
    if len(peers) > MAX_PEERS_OF_HOST:
        yield ConfigProblem(
            "bgp.peers", f"host {host.name} has {len(peers)} peers (expected at most {MAX_PEERS_OF_HOST})"
        )


def _peer_problems(path: str, peer: BgpPeer) -> Iterator[ConfigProblem]:
    if not _is_peer_address(peer.address):
        yield ConfigProblem(f"{path}.address", f"{peer.address!r} must be a unicast IP address outside fe80::/10")
    if not 0 <= peer.multihop <= 255:
        yield ConfigProblem(
            f"{path}.multihop", f"{peer.multihop} must be the number of hops to the peer, from 1 to 255"
        )
    yield from _as_number_problems(f"{path}.as", peer.remote_as)
    if peer.local_as:
        yield from _as_number_problems(f"{path}.localAS", peer.local_as)
    if peer.hosts and peer.host_selector:
        yield ConfigProblem(path, "set either hosts or hostSelector")


def _is_peer_address(text: str) -> bool:
    """Return whether `text` is a unicast address that has no zone (%eth0) and needs none."""
    address = parse_address(text)
    if address is None:
        return False
    if address.is_unspecified or address.is_loopback or address.is_multicast:
        return False
    # A zone can be any text, so it must not get into BIRD's configuration.
    has_zone = "%" in text
    needs_zone = address.version == 6 and address.is_link_local
    return not (has_zone or needs_zone or getattr(address, "ipv4_mapped", None))


def _as_number_problems(path: str, number: int) -> Iterator[ConfigProblem]:
    if not 1 <= number <= _MAX_AS_NUMBER or number == _AS_TRANS:
        yield ConfigProblem(
            path, f"{number} must be an AS number between 1 and {_MAX_AS_NUMBER}, other than {_AS_TRANS}"
        )
