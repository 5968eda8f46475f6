"""Pods' traffic that leaves the pod network takes the host's address, and is let through; but none to no Service."""

from __future__ import annotations

import time
from dataclasses import dataclass

from kubefort_agent.host import Host, firewall, netfilter
from kubefort_agent.resources.base import Resource
from kubefort_agent.resources.undo import RemoveMasquerade, Undo


@dataclass(frozen=True)
class Masquerade(Resource):
    """Source NAT for pods, except between them; forwarding is accepted for them as well. What they send to a Service is
    refused until kube-proxy leads it to a pod, so that they ask again at once and not after a time-out.

    The programs that list rules are asked when a rule of anybody's has changed; every minute where iptables-legacy has
    rules, which tells nobody, and every ten minutes anyway.
    """

    pods: tuple[str, ...]
    services: tuple[str, ...]

    @property
    def key(self) -> str:
        return "masquerade"

    async def diff(self, host: Host) -> tuple[str, ...]:
        generation = netfilter.generation()
        every = 60 if generation is None or netfilter.has_legacy(host.root) else 600
        mark = (generation, self.pods, self.services, time.monotonic() // every)
        return await host.cached_check(self.key, mark, lambda: firewall.difference(self.pods, self.services))

    async def apply(self, host: Host) -> None:
        await firewall.apply(self.pods, self.services)

    async def undo(self, host: Host) -> tuple[Undo, ...]:
        return (RemoveMasquerade(),)
