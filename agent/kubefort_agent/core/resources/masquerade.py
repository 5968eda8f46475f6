"""Source NAT and forwarding for traffic that leaves the pod network."""

import time
from dataclasses import dataclass

from kubefort_agent.core.resources.base import Resource
from kubefort_agent.core.resources.undo import RemoveMasquerade, Undo
from kubefort_agent.system import Host
from kubefort_agent.system.network import firewall, netfilter

_RECHECK_INTERVAL_S = 600
_POLL_INTERVAL_S = 60


def ruleset_token(host: Host) -> object:
    """Return a value that changes whenever the host's packet filter rules should be listed again."""
    generation = netfilter.generation()
    can_detect_changes = generation is not None and not netfilter.has_legacy(host.root)
    interval_s = _RECHECK_INTERVAL_S if can_detect_changes else _POLL_INTERVAL_S
    return generation, time.monotonic() // interval_s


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
        token = (ruleset_token(host), self.pods, self.services)
        return await host.cached_check(self.key, token, lambda: firewall.difference(self.pods, self.services))

    async def apply(self, host: Host) -> None:
        await firewall.apply(self.pods, self.services)

    async def undo(self, host: Host) -> tuple[Undo, ...]:
        return (RemoveMasquerade(),)
