"""Validate `bgp`, and that the hosts which must announce an address have a peer for it."""

from __future__ import annotations

import re
from collections.abc import Iterable, Iterator

from kubefort.config.problem import ConfigProblem
from kubefort.kubeadm.addresses import parse_address
from kubefort.model.network.bgp import Bgp, BgpPeer, peers_of
from kubefort.model.settings.cluster import CONTROL_PLANE, Cluster, HostEntry

MAX_PEERS = 1024
MAX_PEERS_OF_HOST = 16
MAX_COMMUNITIES = 32
PASSWORD_RULE = "1 to 80 printable ASCII characters, without double quotes and backslashes"  # noqa: S105
_AS_TRANS = 23456


def is_password(content: bytes) -> bool:
    """Return whether the kernel accepts a TCP MD5 password (RFC 2385), and BIRD's configuration can hold it."""
    return re.fullmatch(rb"[ !#-\[\]-~]{1,80}", content) is not None


def problems(cluster: Cluster, hosts: Iterable[HostEntry] = ()) -> list[ConfigProblem]:
    """Return the problems of the settings or, if there are none, of the peers that they give to `hosts`."""
    if cluster.bgp is None:
        message = "bgp requires the setting `bgp`; add your routers there, or apply `mode: layer2` before you remove it"
        return [ConfigProblem("vip.mode", message)] if cluster.vip is not None and cluster.vip.mode == "bgp" else []
    found = list(setting_problems(cluster.bgp))
    if cluster.bgp.announce_pod_ranges and cluster.pod_network != "routed":
        found.append(
            ConfigProblem("bgp.announcePodRanges", f"requires podNetwork: routed, found {cluster.pod_network}")
        )
    found = found or [problem for host in hosts for problem in host_problems(cluster, host)][:10]
    if cluster.bgp.accept_routes and (routed := [peer.address for peer in cluster.bgp.peers if peer.multihop]):
        is_every_peer = len(routed) == len(cluster.bgp.peers)
        message = f"hosts cannot use routes from a peer with multihop, such as {routed[0]!r}"
        found.append(ConfigProblem("bgp.acceptRoutes", message, "error" if is_every_peer else "warning"))
    return found


def setting_problems(settings: Bgp) -> Iterator[ConfigProblem]:
    """Yield an error for each value that BIRD's configuration cannot hold."""
    yield from _as_number("bgp.localAS", settings.local_as)
    if not 1 <= len(settings.peers) <= MAX_PEERS:
        yield ConfigProblem("bgp.peers", f"needs 1 to {MAX_PEERS} entries; to turn BGP off, set bgp: null")
    for number, peer in enumerate(settings.peers[:MAX_PEERS]):
        yield from _peer(f"bgp.peers[{number}]", peer)
    if not 10 <= settings.bfd.interval_ms <= 10000:
        yield ConfigProblem("bgp.bfd.intervalMs", f"{settings.bfd.interval_ms} must be between 10 and 10000")
    if not 2 <= settings.bfd.multiplier <= 255:
        yield ConfigProblem("bgp.bfd.multiplier", f"{settings.bfd.multiplier} must be between 2 and 255")
    if len(settings.communities) > MAX_COMMUNITIES:
        yield ConfigProblem(
            "bgp.communities", f"has {len(settings.communities)} entries (expected at most {MAX_COMMUNITIES})"
        )
    for number, text in enumerate(settings.communities[:MAX_COMMUNITIES]):
        parts = text.split(":") if re.fullmatch(r"[0-9]{1,10}(:[0-9]{1,10}){1,2}", text) else []
        if not parts or max(map(int, parts)) >= 2 ** (16 if len(parts) == 2 else 32):
            expected = 'two 16-bit numbers, such as "65000:100", or three 32-bit numbers'
            yield ConfigProblem(f"bgp.communities[{number}]", f"{text!r} must be {expected}")


def host_problems(cluster: Cluster, host: HostEntry) -> Iterator[ConfigProblem]:
    """Yield an error for each address or range that a host must announce, but for which it has no peer."""
    peers = peers_of(cluster.bgp, host)
    needed = list(cluster.pod_subnets) if cluster.bgp and cluster.bgp.announce_pod_ranges else []
    if cluster.vip is not None and cluster.vip.mode == "bgp" and host.role == CONTROL_PLANE:
        needed.append(cluster.vip.address)
    for each in needed:
        if not any((":" in peer.address) == (":" in each) for peer in peers):
            what = f"its range of {each}" if "/" in each else each
            message = f"host {host.name} must announce {what}, but has no IPv{6 if ':' in each else 4} peer"
            yield ConfigProblem(
                "bgp.peers", f"{message}; add one, or give the host the labels of a peer's hostSelector"
            )
    if len(peers) > MAX_PEERS_OF_HOST:
        yield ConfigProblem(
            "bgp.peers", f"host {host.name} has {len(peers)} peers (expected at most {MAX_PEERS_OF_HOST})"
        )


def _peer(path: str, peer: BgpPeer) -> Iterator[ConfigProblem]:
    if not _is_router(peer.address):
        yield ConfigProblem(f"{path}.address", f"{peer.address!r} must be a unicast IP address outside fe80::/10")
    if not 0 <= peer.multihop <= 255:
        yield ConfigProblem(
            f"{path}.multihop", f"{peer.multihop} must be the number of hops to the peer, from 1 to 255"
        )
    yield from _as_number(f"{path}.as", peer.remote_as)
    if peer.local_as:
        yield from _as_number(f"{path}.localAS", peer.local_as)
    if peer.hosts and peer.host_selector:
        yield ConfigProblem(path, "set either hosts or hostSelector")


def _is_router(text: str) -> bool:
    found = parse_address(text)
    if found is None:
        return False
    needs_zone = found.version == 6 and found.is_link_local
    special = found.is_unspecified or found.is_loopback or found.is_multicast or needs_zone
    return not (special or "%" in text or getattr(found, "ipv4_mapped", None))  # a zone can be any text


def _as_number(path: str, number: int) -> Iterator[ConfigProblem]:
    if not 0 < number < 2**32 - 1 or number == _AS_TRANS:
        yield ConfigProblem(path, f"{number} must be an AS number between 1 and {2**32 - 2}, other than {_AS_TRANS}")
