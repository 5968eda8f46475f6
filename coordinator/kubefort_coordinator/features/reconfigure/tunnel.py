"""Move pod traffic between the tunnel and the routers while `bgp.announcePodRanges` changes host by host.

    "" ─▶ receive ─▶ send ─▶ the rollout ─▶ receive ─▶ ""

So the tunnel carries all traffic while only some hosts announce, and no host sends to one that has no device.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import ClassVar

from kubefort.model.network.tunnel import TunnelUse

from kubefort_coordinator.core.checks import host_health
from kubefort_coordinator.core.context import Coordinator
from kubefort_coordinator.core.desired.render import cluster_of, with_fields
from kubefort_coordinator.core.engine.phase import DONE, Outcome, Phase, Wait


@dataclass(frozen=True)
class _ChangeTunnel(Phase):
    skipped: tuple[str, ...] = ()
    _pending: list[str] = field(default_factory=list, init=False, compare=False, repr=False)

    def advance(self, coordinator: Coordinator, start: TunnelUse, end: TunnelUse) -> Outcome:
        """Go from `start` to `end` by way of "receive". All hosts take each step before the next one."""
        pending = self._pending
        if coordinator.records.require_cluster().tunnel == start:
            coordinator.publisher.update_cluster(tunnel="receive")
        while True:
            if not pending:
                pending.extend({host.name for host in coordinator.hosts.members()}.difference(self.skipped))
            while pending:  # every status report runs this, so it must not look at all hosts
                if wait := host_health.not_converged(coordinator, pending[-1]):
                    return Wait(wait)
                pending.pop()
            if coordinator.records.require_cluster().tunnel == end:
                return DONE
            coordinator.publisher.update_cluster(tunnel=end)


@dataclass(frozen=True)
class HoldTunnel(_ChangeTunnel):
    """Make all hosts use the tunnel, if `fields` turn the announcements on or off."""

    fields: Mapping[str, object] = field(default_factory=dict)
    name: ClassVar[str] = "hold-tunnel"
    title: ClassVar[str] = "Keep pods connected while the BGP settings change"

    async def run(self, coordinator: Coordinator) -> Outcome:
        cluster = coordinator.records.require_cluster().cluster
        if cluster.announces_pods == with_fields(cluster, self.fields).announces_pods:
            return DONE
        return self.advance(coordinator, "", "send")


@dataclass(frozen=True)
class ReleaseTunnel(_ChangeTunnel):
    """End `HoldTunnel`, unless a skipped host still has the old setting."""

    name: ClassVar[str] = "release-tunnel"
    title: ClassVar[str] = "Route pod traffic as the BGP settings say"

    async def run(self, coordinator: Coordinator) -> Outcome:
        record = coordinator.records.require_cluster()
        behind = (cluster_of(record.cluster, coordinator.records.require_host(name)) for name in self.skipped)
        is_mixed = any(each.announces_pods != record.cluster.announces_pods for each in behind)
        if is_mixed or not (record.tunnel or self._pending):
            return DONE
        return self.advance(coordinator, "send", "")
