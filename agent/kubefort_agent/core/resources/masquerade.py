"""Source NAT and forwarding for traffic that leaves the pod network."""

from __future__ import annotations

import time
from dataclasses import dataclass

from kubefort_agent.core.resources.base import Resource
from kubefort_agent.core.resources.undo import RemoveMasquerade, Undo
from kubefort_agent.system import Host
from kubefort_agent.system.network import firewall, netfilter


@dataclass(frozen=True)
class Masquerade(Resource):
    """Forwards pod traffic, and applies source NAT unless the traffic goes to another pod.

    Traffic to a Service is rejected until kube-proxy has rules for it, so that clients retry without a timeout.

    The rules are listed only after the nftables ruleset changes, and every ten minutes. If iptables-legacy has rules,
    changes cannot be detected, so the rules are listed every minute.
    """

    pods: tuple[str, ...]
    services: tuple[str, ...]
    key = "masquerade"

    async def diff(self, host: Host) -> tuple[str, ...]:
        generation = netfilter.generation()
        interval = 60 if generation is None or netfilter.has_legacy(host.root) else 600
        token = (generation, self.pods, self.services, time.monotonic() // interval)
        return await host.cached_check(self.key, token, lambda: firewall.difference(self.pods, self.services))

    async def apply(self, host: Host) -> None:
        await firewall.apply(self.pods, self.services)

    async def undo(self, host: Host) -> tuple[Undo, ...]:
        return (RemoveMasquerade(),)
