"""Phases that free space in etcd. With the alarm NOSPACE, which every member then tells, etcd is otherwise well."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from typing import ClassVar

from kubefort_coordinator.clients.etcd.client import EtcdClient, Member, MemberStatus
from kubefort_coordinator.clients.etcd.quorum import MemberHealth, stop_blocker
from kubefort_coordinator.context import Coordinator
from kubefort_coordinator.engine.phase import DONE, Outcome, Phase, Wait

LONG_S = 600.0
"""For one member's work: several GiB on a slow disk."""
SLACK, SLACK_BYTES = 1.1, 1 << 20
"""How much larger than its data a database may be, so that defragmenting it is not worth a member's moment."""

RESOURCES = ("events", "pods", "secrets", "configmaps", "leases", "replicasets", "jobs", "apiextensions.k8s.io")
"""Below /registry: what commonly fills it."""


@dataclass(frozen=True)
class CompactEtcd(Phase):
    """Forget the history of every key; say what there is most of."""

    name: ClassVar[str] = "compact-etcd"

    @property
    def title(self) -> str:
        return "Let etcd forget old revisions"

    async def run(self, coordinator: Coordinator) -> Outcome:
        async with coordinator.etcd() as etcd:
            await etcd.compact(LONG_S)
            if await etcd.full_members():
                message = f"etcd's database has reached its quota and takes no data; there are {await contents(etcd)}"
                coordinator.events.record("", "EtcdNoSpace", message, warning=True)
        return DONE


@dataclass(frozen=True)
class DefragmentEtcd(Phase):
    """One member after the other, the leader last; the others have the quorum meanwhile."""

    name: ClassVar[str] = "defragment-etcd"
    deadline: ClassVar[float] = 3600.0
    exclusive: ClassVar[bool] = True

    @property
    def title(self) -> str:
        return "Defragment etcd's members, one at a time"

    async def run(self, coordinator: Coordinator) -> Outcome:
        async with coordinator.etcd() as etcd:
            members = await etcd.members()
            found = [(member, await etcd.status(url)) for member in members for url in member.client_urls[:1]]
            data = min(status.db_in_use for _, status in found)  # all have the same, once they have forgotten the same
            due = [each for each in found if each[1].db_size > data * SLACK + SLACK_BYTES]
            if not due:
                return DONE
            member, status = min(due, key=lambda each: each[1].leader == each[0].id)
            blocker = stop_blocker(_views(members, found), member.id)
            if blocker:
                return Wait(f"etcd to spare a member ({blocker})", 1.0)
            await etcd.defragment(status.endpoint, LONG_S)
            if len(due) > 1:
                return Wait(f"{len(due) - 1} more of etcd's members to be defragmented", 0.1)
        return DONE


def _views(members: Sequence[Member], found: Sequence[tuple[Member, MemberStatus]]) -> tuple[MemberHealth, ...]:
    """As kubefort_coordinator.cluster.etcd_members sees them, but a full database makes nobody sick."""
    well = {
        member.id
        for member, status in found
        if status.leader and not [error for error in status.errors if "NOSPACE" not in error]
    }
    return tuple(
        MemberHealth(m.id, m.name, started=m.started, healthy=m.id in well, learner=m.is_learner) for m in members
    )


@dataclass(frozen=True)
class ClearAlarm(Phase):
    """etcd takes data again. Where its data themselves are too many that does not last: their agents warn of it."""

    name: ClassVar[str] = "clear-alarm"

    @property
    def title(self) -> str:
        return "Let etcd take data again"

    async def run(self, coordinator: Coordinator) -> Outcome:
        async with coordinator.etcd() as etcd:
            full = await etcd.full_members()
            for id in full:
                await etcd.clear_full(id)
            if full:
                coordinator.events.record("", "EtcdSpaceFreed", "etcd takes data again: its alarm NOSPACE is cleared")
        return DONE


async def contents(etcd: EtcdClient) -> str:
    """Like 120,000 events, 300 pods, 20 secrets."""
    counts = {name: await etcd.count(f"/registry/{name}/") for name in RESOURCES}
    most = sorted(counts, key=lambda name: counts[name], reverse=True)[:3]
    return ", ".join(f"{counts[name]:,} {name}" for name in most)
