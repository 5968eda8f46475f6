"""Phases that free space in etcd. A member whose only error is the NOSPACE alarm counts as healthy here."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from typing import ClassVar

from kubefort_coordinator.core.checks.etcd_members import list_members
from kubefort_coordinator.core.clients.etcd.client import EtcdClient, Member, MemberStatus
from kubefort_coordinator.core.clients.etcd.quorum import MemberHealth, stop_blocker
from kubefort_coordinator.core.context import Coordinator
from kubefort_coordinator.core.engine.phase import DONE, Outcome, Phase, Wait
from kubefort_coordinator.core.state.records.access import Records

TIMEOUT_S = 600.0
"""Timeout for compacting or defragmenting one member: enough for several GiB on a slow disk."""
SLACK, SLACK_BYTES = 1.1, 1 << 20
"""A database within this factor plus these bytes of its data size is not worth blocking a member to defragment."""

SPACE_FREED = "cleared the NOSPACE alarm: etcd accepts writes again"

RESOURCES = ("events", "pods", "secrets", "configmaps", "leases", "replicasets", "jobs", "apiextensions.k8s.io")
"""The prefixes under /registry that most often fill the database."""


@dataclass(frozen=True)
class CompactEtcd(Phase):
    """Discard the history of every key. If the database is full, report the most numerous resources."""

    name: ClassVar[str] = "compact-etcd"
    title: ClassVar[str] = "Compact the etcd revision history"

    async def run(self, coordinator: Coordinator) -> Outcome:
        async with coordinator.etcd() as etcd:
            await etcd.compact(TIMEOUT_S)
            if await etcd.full_members():
                coordinator.events.record("", "EtcdNoSpace", await no_space_message(etcd), warning=True)
        return DONE


@dataclass(frozen=True)
class DefragmentEtcd(Phase):
    """Defragment one member at a time, the leader last, while the others keep quorum."""

    name: ClassVar[str] = "defragment-etcd"
    title: ClassVar[str] = "Defragment the etcd members one at a time"
    deadline: ClassVar[float] = 3600.0
    exclusive: ClassVar[bool] = True

    async def run(self, coordinator: Coordinator) -> Outcome:
        async with coordinator.etcd() as etcd:
            return await defragment_next(etcd, coordinator.records)


async def defragment_next(etcd: EtcdClient, records: Records) -> Outcome:
    """Defragment one member, if the others keep quorum meanwhile. Return DONE once none is left."""
    members = await list_members(etcd, records)
    found = [(member, await etcd.status(url)) for member in members for url in member.client_urls[:1]]
    data = min(status.db_in_use for _, status in found)  # equal on all members once they have compacted
    due = [each for each in found if each[1].db_size > data * SLACK + SLACK_BYTES]
    if not due:
        return DONE
    member, status = min(due, key=lambda each: each[1].leader == each[0].id)
    blocker = stop_blocker(_member_health(members, found), member.id)
    if blocker:
        return Wait(f"etcd to tolerate stopping a member ({blocker})", 1.0)
    await etcd.defragment(status.endpoint, TIMEOUT_S)
    return Wait(f"{len(due) - 1} more etcd member(s) to be defragmented", 0.1) if len(due) > 1 else DONE


def _member_health(members: Sequence[Member], found: Sequence[tuple[Member, MemberStatus]]) -> tuple[MemberHealth, ...]:
    """Return the members' health as `etcd_members.member_health` does, but ignore the NOSPACE alarm."""
    healthy = {
        member.id
        for member, status in found
        if status.leader and not [error for error in status.errors if "NOSPACE" not in error]
    }
    return tuple(
        MemberHealth(m.id, m.name, started=m.started, healthy=m.id in healthy, learner=m.is_learner) for m in members
    )


@dataclass(frozen=True)
class ClearAlarm(Phase):
    """Clear the NOSPACE alarm. It returns if the live data exceeds the quota, which the agents warn about."""

    name: ClassVar[str] = "clear-alarm"
    title: ClassVar[str] = "Clear the etcd NOSPACE alarm"

    async def run(self, coordinator: Coordinator) -> Outcome:
        async with coordinator.etcd() as etcd:
            if await clear_alarm(etcd):
                coordinator.events.record("", "EtcdSpaceFreed", SPACE_FREED)
        return DONE


async def clear_alarm(etcd: EtcdClient) -> bool:
    """Clear the NOSPACE alarm of every member, and return whether there was one."""
    full = await etcd.full_members()
    for id in full:
        await etcd.clear_full(id)
    return bool(full)


async def no_space_message(etcd: EtcdClient) -> str:
    return f"the etcd database has reached its quota and rejects writes; it holds {await contents(etcd)}"


async def contents(etcd: EtcdClient) -> str:
    """Return the three most numerous resources, such as "120,000 events, 300 pods, 20 secrets"."""
    counts = {name: await etcd.count(f"/registry/{name}/") for name in RESOURCES}
    most = sorted(counts, key=lambda name: counts[name], reverse=True)[:3]
    return ", ".join(f"{counts[name]:,} {name}" for name in most)
