"""The phase that gives a full etcd a higher quota, ahead of the rollout of the settings.

A rollout cannot do that. While any member has the alarm NOSPACE, every member and API server is unhealthy, so no health
gate passes. And each member enforces its own quota, so the alarm stays cleared only once all have the new one.
"""

import contextlib
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from typing import ClassVar

from kubefort.errors import KubefortError, Unavailable
from kubefort.kubeadm.addresses import host_port
from kubefort.kubeadm.flags import CLIENT_PORT
from kubefort.model.operations.etcd_operation import RAISE_QUOTA_PHASE
from kubefort.model.settings import etcd_quota
from kubefort.model.settings.cluster import ComponentSettings
from kubefort.system.paths import ETCD_DATA

from kubefort_coordinator.core.clients.etcd.client import MemberStatus
from kubefort_coordinator.core.context import Coordinator
from kubefort_coordinator.core.desired.render import cluster_of, with_settings
from kubefort_coordinator.core.engine.phase import DONE, Outcome, Phase, Wait
from kubefort_coordinator.core.state.records.documents import HostRecord
from kubefort_coordinator.core.util.disk_space import disk_full_error
from kubefort_coordinator.lifecycle.etcd_repair import defragment_phases
from kubefort_coordinator.lifecycle.hosts import etcd_members, host_health
from kubefort_coordinator.lifecycle.rollout.restart import now

POLL_S = 0.5


def raised_quota(coordinator: Coordinator, components: Mapping[str, ComponentSettings]) -> int | None:
    """Return the quota in these new settings in bytes, or None unless it is above the cluster's or a member's."""
    recorded = coordinator.records.require_cluster().cluster
    if "etcd" not in components or recorded.external_etcd:
        return None
    new_quota = etcd_quota.quota_bytes(with_settings(recorded, components))
    if new_quota is None:
        return None
    # A rollout that lowers the quota too far stops at its first member, and leaves it with less than the cluster's.
    old_quotas = [_quota_of(coordinator, host) for host in coordinator.hosts.control_planes("etcd")]
    old_quotas.append(etcd_quota.quota_bytes(recorded))
    is_raised = any(old_quota is not None and old_quota < new_quota for old_quota in old_quotas)
    return new_quota if is_raised else None


@dataclass(frozen=True)
class RaiseQuota(Phase):
    """If etcd is full or about to be, restart one member at a time with the new quota, and then clear the alarm.

    A member gets only the quota. The rollout follows with any other setting, and restarts no member that has them all.
    """

    quota: int = 0
    restarted: set[str] = field(default_factory=set, init=False, compare=False, repr=False)
    name: ClassVar[str] = RAISE_QUOTA_PHASE
    title: ClassVar[str] = "Raise the quota of one etcd member at a time, if etcd is full"
    exclusive: ClassVar[bool] = True

    async def run(self, coordinator: Coordinator) -> Outcome:
        hosts = [host for host in coordinator.hosts.control_planes("etcd") if host.etcd is not None]
        statuses = await _statuses(coordinator, hosts)
        if not any(status.leader for status in statuses.values()):
            if any(etcd_members.has_exited(coordinator, host.name) for host in hosts):
                return DONE  # the members may need the other settings to start, which RepairMembers gives them
            return Wait("etcd to have a quorum", POLL_S)
        # The records show headroom once the last member is told to restart, but it must be back before this ends.
        lacks_headroom = any(_lacks_headroom(coordinator, host, statuses.get(host.name)) for host in hosts)
        if not lacks_headroom and not self.restarted:
            return DONE

        remaining = [host for host in hosts if self._has_lower_quota(coordinator, host)]
        # The quorum depends on this: the previous member must be back before the next one stops.
        for host in hosts:
            if blocker := await _member_blocker(coordinator, host, statuses.get(host.name)):
                return Wait(blocker, POLL_S, left=len(remaining))
        if not remaining:
            await _clear_alarm(coordinator)
            return DONE

        coordinator.hosts.require_unpaused(*(host.name for host in remaining))
        self._require_disk_space(coordinator, statuses)
        followers_first = sorted(remaining, key=lambda host: _is_leader(statuses[host.name]))
        self._restart_with_quota(coordinator, followers_first[0].name)
        return Wait(f"etcd on {followers_first[0].name} to restart", POLL_S, left=len(remaining))

    def _has_lower_quota(self, coordinator: Coordinator, host: HostRecord) -> bool:
        quota = _quota_of(coordinator, host)
        return quota is not None and quota < self.quota

    def _require_disk_space(self, coordinator: Coordinator, statuses: Mapping[str, MemberStatus]) -> None:
        """Raise KubefortError if the disk of a member is known to be too small for the new quota."""
        for name, free in defragment_phases.free_bytes(coordinator).items():
            if name not in statuses:
                continue
            needed = etcd_quota.disk_bytes_needed(statuses[name].db_size, self.quota)
            if free < needed:
                shortage = f"{ETCD_DATA} has {free >> 20} MiB free (requires {needed >> 20} MiB)"
                raise disk_full_error(ETCD_DATA, f"cannot raise the quota of etcd on {name}: {shortage}")

    def _restart_with_quota(self, coordinator: Coordinator, name: str) -> None:
        host = coordinator.records.require_host(name)
        current = cluster_of(coordinator.records.require_cluster().cluster, host).component("etcd")
        coordinator.publisher.update_host(
            name,
            settings={**host.settings, "etcd": etcd_quota.with_quota(current, self.quota)},
            restarts={**host.restarts, "etcd": now(coordinator)},
        )
        self.restarted.add(name)


async def _statuses(coordinator: Coordinator, hosts: Sequence[HostRecord]) -> dict[str, MemberStatus]:
    """Return the status of each member that responds, by host."""
    statuses = {}
    async with coordinator.etcd() as etcd:
        for host in hosts:
            with contextlib.suppress(KubefortError):
                statuses[host.name] = await etcd.status(f"https://{host_port(host.address, CLIENT_PORT)}")
    return statuses


def _quota_of(coordinator: Coordinator, host: HostRecord) -> int | None:
    return etcd_quota.quota_bytes(cluster_of(coordinator.records.require_cluster().cluster, host))


def _lacks_headroom(coordinator: Coordinator, host: HostRecord, status: MemberStatus | None) -> bool:
    """Return whether a member reports the alarm, or could raise it before a rollout has finished."""
    if status is None:
        return False
    quota = _quota_of(coordinator, host)
    return status.is_full or (quota is not None and not etcd_quota.has_headroom(status.db_size, quota))


async def _member_blocker(coordinator: Coordinator, host: HostRecord, status: MemberStatus | None) -> str | None:
    """Return what to wait for until a member runs with its host's settings and serves requests, or None."""
    if not coordinator.sessions.session(host.name).connections:
        return f"the agent on {host.name} to connect"
    # An agent converges only after it has stopped the old process, so any answer is then from the new one.
    if blocker := host_health.not_converged(coordinator, host.name):
        return blocker
    if status is None or status.has_other_errors:
        return f"etcd on {host.name} to be healthy"
    # Unlike the status, a linearizable read shows that the member has caught up, and is not being defragmented.
    async with coordinator.etcd(host) as etcd:
        try:
            await etcd.revision()
        except Unavailable:
            return f"etcd on {host.name} to serve requests"
    return None


def _is_leader(status: MemberStatus) -> bool:
    return status.leader == status.member_id


async def _clear_alarm(coordinator: Coordinator) -> None:
    async with coordinator.etcd() as etcd:
        if not await etcd.full_members():
            return
        message = await defragment_phases.no_space_message(etcd)
        await defragment_phases.clear_alarm(etcd, coordinator.records)
    coordinator.events.record("", "EtcdNoSpace", message, warning=True)
    coordinator.events.record("", "EtcdSpaceFreed", defragment_phases.SPACE_FREED)
