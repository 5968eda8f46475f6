"""Check that a host has the BGP peers that it needs, and can run BIRD."""

from __future__ import annotations

import os
import re
from collections.abc import Sequence

from kubefort.config.bgp import host_problems
from kubefort.model.bgp import BgpPeer, peers_of
from kubefort.model.cluster import HostEntry
from kubefort.model.spec import NodeSpec
from kubefort.model.status import Check
from kubefort.system.process import run

from kubefort_agent.host import Host, routing_daemons
from kubefort_agent.preflight.packages import install
from kubefort_agent.resources.bird import BINARY, own_processes

OLDEST = (2, 0, 8)
"""The first version that can leave the port of multihop BFD alone."""


async def can_run(host: Host, spec: NodeSpec) -> list[Check]:
    """Check that the host has the peers that it needs, and can use them."""
    entry = HostEntry(spec.node.name, spec.node.role, labels=spec.node.labels)
    hint = "join with a token from `kfctl token create --label KEY=VALUE`, or add a peer with `kfctl apply`"
    checks = [Check("BGP", "error", str(each), hint) for each in host_problems(spec.cluster, entry)]
    return [*checks, *await can_use(host, peers_of(spec.cluster.bgp, spec.node))]


async def can_use(host: Host, peers: Sequence[BgpPeer]) -> list[Check]:
    """Check the binary, and that no routing daemon of the host's owner is in the way of sessions with `peers`."""
    if not peers:
        return []
    found = await routing_daemons.clashes(peers, own_processes(host), host.root)
    command = install(host, "bird", debian="bird2")
    if not os.access(host.path(BINARY), os.X_OK):
        found.append((f"{BINARY} not found, but this host has a peer in `bgp.peers`", command))
    else:
        version = re.search(r"\d+(\.\d+)+", (await run(str(host.path(BINARY)), "--version", timeout=10)).stderr)
        if version and tuple(map(int, version[0].split("."))) < OLDEST:
            found.append((f"found BIRD {version[0]}, expected {'.'.join(map(str, OLDEST))} or newer", command))
    return [Check("BGP", "error", *each) for each in found]


CHECKS = {"BGP": can_run}
