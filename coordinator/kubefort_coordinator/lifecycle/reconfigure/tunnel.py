"""Move pod traffic between the tunnel and the routers while `bgp.announcePodRanges` changes host by host.

    "" ─▶ receive ─▶ send ─▶ the rollout ─▶ receive ─▶ ""

These are the values of `ClusterRecord.tunnel`: with "" the hosts do not use the tunnel, with "receive" they accept
packets from it, and with "send" they also route pod traffic through it.

So the tunnel carries all traffic while only some hosts announce, and no host sends to one that has no device.
"""

from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import ClassVar

from kubefort.model.network.tunnel import TunnelUse

from kubefort_coordinator.core.context import Coordinator
from kubefort_coordinator.core.desired.render import cluster_of, with_fields
from kubefort_coordinator.core.engine.phase import DONE, Outcome, Phase, Wait
from kubefort_coordinator.lifecycle.hosts import host_health


@dataclass(frozen=True)
class _ChangeTunnel(Phase):
    """The base of the phases that turn the tunnel on or off.

    Attributes:
        skipped: The hosts not to wait for.
        _unconfirmed_hosts: The hosts that have yet to confirm the current value of `ClusterRecord.tunnel`.
    """

    skipped: tuple[str, ...] = ()
    _unconfirmed_hosts: list[str] = field(default_factory=list, init=False, compare=False, repr=False)

    def advance(self, coordinator: Coordinator, *, start: TunnelUse, end: TunnelUse) -> Outcome:
        """Go from `start` to `end` by way of "receive". All hosts take each step before the next one."""
        if coordinator.records.require_cluster().tunnel == start:
            coordinator.publisher.update_cluster(tunnel="receive")
        while True:
            if blocker := self._confirmation_blocker(coordinator):
                return Wait(blocker)
            if coordinator.records.require_cluster().tunnel == end:
                return DONE
            coordinator.publisher.update_cluster(tunnel=end)

    def _confirmation_blocker(self, coordinator: Coordinator) -> str | None:
        """Return what to wait for, or None once all hosts have taken the current step.

        After None, the next call checks all hosts again, for the next step.
        """
        unconfirmed = self._unconfirmed_hosts
        if not unconfirmed:
            members = {host.name for host in coordinator.hosts.members()}
            unconfirmed.extend(members.difference(self.skipped))
        # Every status report runs this, so it stops at the first host that is not ready instead of checking all.
        while unconfirmed:
            if blocker := host_health.not_converged(coordinator, unconfirmed[-1]):
                return blocker
            unconfirmed.pop()
        return None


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
        return self.advance(coordinator, start="", end="send")


@dataclass(frozen=True)
class ReleaseTunnel(_ChangeTunnel):
    """End `HoldTunnel`, unless a skipped host still has the old setting."""

    name: ClassVar[str] = "release-tunnel"
    title: ClassVar[str] = "Route pod traffic as the BGP settings say"

    async def run(self, coordinator: Coordinator) -> Outcome:
        record = coordinator.records.require_cluster()
        for name in self.skipped:
            host_settings = cluster_of(record.cluster, coordinator.records.require_host(name))
            if host_settings.announces_pods != record.cluster.announces_pods:
                return DONE
        is_released = not record.tunnel and not self._unconfirmed_hosts
        if is_released:
            return DONE
        return self.advance(coordinator, start="send", end="")
