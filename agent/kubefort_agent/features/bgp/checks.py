"""Check that a host has the BGP peers that it needs, and can run BIRD."""

import os
import re
from collections.abc import Iterator, Sequence

from kubefort.config.bgp import host_problems
from kubefort.model.hosts.spec import NodeSpec
from kubefort.model.hosts.status import Check
from kubefort.model.network.bgp import BgpPeer, peers_of
from kubefort.model.settings.cluster import HostEntry
from kubefort.system.process import run

from kubefort_agent.features.bgp import routing_daemons, source_address
from kubefort_agent.features.bgp.bird_config import BINARY, own_processes
from kubefort_agent.system import Host
from kubefort_agent.system.packages import install_command

OLDEST = (2, 0, 8)
"""The first version that can leave the port of multihop BFD alone."""


async def can_run(host: Host, spec: NodeSpec) -> list[Check]:
    """Check that the host has the peers that it needs, and can use them."""
    entry = HostEntry(spec.node.name, spec.node.role, labels=spec.node.labels)
    hint = "join with a token from `kfctl token create --label KEY=VALUE`, or add a peer with `kfctl apply`"
    checks = [Check("BGP", "error", str(problem), hint) for problem in host_problems(spec.cluster, entry)]
    return [*checks, *await can_use(host, spec, peers_of(spec.cluster.bgp, spec.node))]


async def can_use(host: Host, spec: NodeSpec, peers: Sequence[BgpPeer]) -> list[Check]:
    """Check the binary, the way to `peers`, and that no routing daemon of the host's owner is in the way."""
    if not peers:
        return []
    clashes = await routing_daemons.clashes(peers, own_processes(host), host.root)
    checks = [Check("BGP", "error", clash.message, clash.hint) for clash in clashes]
    if problem := await _binary_problem(host):
        checks.append(Check("BGP", "error", problem, install_command(host, "bird", debian="bird2")))
    return [*checks, *out_of_reach(spec, peers)]


async def _binary_problem(host: Host) -> str | None:
    """Return a message if BIRD is missing or too old."""
    if not os.access(host.path(BINARY), os.X_OK):
        return f"{BINARY} not found, but this host has a peer in `bgp.peers`"
    output = await run(str(host.path(BINARY)), "--version", timeout=10)
    version = re.search(r"\d+(\.\d+)+", output.stderr)
    if version and tuple(map(int, version[0].split("."))) < OLDEST:
        return f"found BIRD {version[0]}, expected {'.'.join(map(str, OLDEST))} or newer"
    return None


def out_of_reach(spec: NodeSpec, peers: Sequence[BgpPeer]) -> Iterator[Check]:
    """Report the peers towards which the host has no source address.

    For a peer that is already in use, that only means that a link is down, so it is a warning.
    """
    current_peers = peers_of(spec.cluster.bgp, spec.node) if spec.reaches("prepared") else ()
    for peer in peers:
        if source_address.source(peer, advertise_address=None):
            continue
        if peer.multihop:  # the route may come with another link
            hint = f"add a route, and check it with `ip route get {peer.address}`"
            yield Check("BGP-Route", "warning", f"this host has no route to its BGP peer {peer.address}", hint)
            continue
        route_source = source_address.by_route(peer.address)
        route_description = f"a route leads to it from {route_source}" if route_source else "no route leads to it"
        is_in_use = any(current.protocol == peer.protocol and not current.multihop for current in current_peers)
        yield Check(
            "BGP-Multihop",
            "warning" if is_in_use else "error",
            f"the BGP peer {peer.address} has no `multihop`, but is in no subnet of this host; {route_description}",
            "for a peer behind a router, set `multihop` in `bgp.peers` to the number of hops, such as 2; "
            "otherwise bring up the link to the peer, or correct its address",
        )


CHECKS = {"BGP": can_run}
