"""Phases that free space in etcd. A member whose only error is the NOSPACE alarm counts as healthy here."""

from __future__ import annotations

import contextlib
from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass, field
from typing import ClassVar

from kubefort.errors import KubefortError, Unavailable
from kubefort.model.settings.cluster import Cluster
from kubefort.system.paths import ETCD_DATA

from kubefort_coordinator.core.checks.etcd_members import list_members
from kubefort_coordinator.core.clients.etcd.client import EtcdClient, EtcdClusterMember, MemberStatus
from kubefort_coordinator.core.clients.etcd.quorum import MemberHealth, stop_blocker
from kubefort_coordinator.core.context import Coordinator
from kubefort_coordinator.core.engine.phase import DONE, Outcome, Phase, Wait
from kubefort_coordinator.core.state.records.access import Records
from kubefort_coordinator.core.util.disk_space import disk_full_error

TIMEOUT_S = 600.0
"""Timeout for compacting or defragmenting one member: enough for several GiB on a slow disk."""
SLACK = 1.1
SLACK_BYTES = 1 << 20
"""A database within this factor plus these bytes of its data size counts as defragmented."""

DEFAULT_QUOTA_BYTES = 2 << 30
MAX_REQUEST_BYTES = 1536 << 10
"""etcd's default limit for one request. etcd raises the alarm as soon as a request would exceed the quota."""

RESERVE_BYTES = 256 << 20
"""Bytes to keep free next to a copy of the database. etcd exits if it cannot allocate a log file of 64 MB."""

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

    defragmented: set[int] = field(default_factory=set, init=False, compare=False, repr=False)
    name: ClassVar[str] = "defragment-etcd"
    title: ClassVar[str] = "Defragment the etcd members one at a time"
    deadline: ClassVar[float] = 3600.0
    exclusive: ClassVar[bool] = True

    async def run(self, coordinator: Coordinator) -> Outcome:
        async with coordinator.etcd() as etcd:
            outcome = await defragment_next(etcd, coordinator.records, free_bytes(coordinator), self.defragmented)
        return outcome or DONE


def free_bytes(coordinator: Coordinator) -> dict[str, int]:
    """Return the free space on etcd's disk by host, as far as connected agents report it."""
    sessions = {host.name: coordinator.sessions.session(host.name) for host in coordinator.hosts.control_planes()}
    free = {name: each.status.etcd_free_mib for name, each in sessions.items() if each.connections and each.status}
    return {name: mib << 20 for name, mib in free.items() if mib is not None}


def require_space(verb: str, host: str, size: int, free: Mapping[str, int]) -> None:
    """Raise KubefortError if the host is known to lack the space for a database of `size` bytes."""
    if host in free and free[host] < size + RESERVE_BYTES:
        found = f"{ETCD_DATA} has {free[host] >> 20} MiB free (requires {(size + RESERVE_BYTES) >> 20} MiB)"
        raise disk_full_error(ETCD_DATA, f"cannot {verb} the etcd member on {host}: {found}")


async def statuses(
    etcd: EtcdClient, members: Sequence[EtcdClusterMember]
) -> list[tuple[EtcdClusterMember, MemberStatus]]:
    """Return the members that respond, each with its status."""
    found = []
    for member in (each for each in members if each.client_urls):
        with contextlib.suppress(Unavailable):
            found.append((member, await etcd.status(member.client_urls[0])))
    return found


async def defragment_next(
    etcd: EtcdClient,
    records: Records,
    free: Mapping[str, int],
    defragmented: set[int],
    left_to_others: Collection[str] = (),
) -> Outcome | None:
    """Defragment one member, if the others keep quorum meanwhile. Return DONE once none that responds is left.

    Return None if only members in `left_to_others` are left. Raises KubefortError if a member lacks the space for the
    copy that it makes, according to `free` (host → bytes). `defragmented` holds the IDs of the members that earlier
    calls have defragmented, and this call adds to it.
    """
    members = await list_members(etcd, records)
    if not (found := await statuses(etcd, members)):
        return Wait("an etcd member to report its status", 1.0)
    data = min(status.db_in_use for _, status in found)  # equal on all members once they have compacted
    due = []
    for member, status in found:
        # After a compaction, `db_in_use` stays too high until etcd has committed more writes, which a full etcd never
        # does. Only a defragmentation shows the true size, so each member gets one. A learner refuses the request.
        needs_first_pass = member.id not in defragmented and member.name not in left_to_others and not member.is_learner
        if needs_first_pass or status.db_size > data * SLACK + SLACK_BYTES:
            due.append((member, status))
    if not due:
        return DONE
    if not (own := [each for each in due if each[0].name not in left_to_others]):
        return None
    for member, status in own:
        require_space("defragment", member.name, status.db_in_use, free)
    member, status = min(own, key=lambda each: each[1].leader == each[0].id)
    if await etcd.full_members():  # etcd rejects writes anyway, so do not wait for a member that may never return
        members = tuple(each for each, _ in found)
    blocker = stop_blocker(_member_health(members, found), member.id)
    if blocker:
        return Wait(f"etcd to tolerate stopping a member ({blocker})", 1.0)
    await etcd.defragment(status.endpoint, TIMEOUT_S)
    defragmented.add(member.id)
    if len(due) > 1:
        return Wait(f"{len(due) - 1} more etcd member(s) to be defragmented", 0.1)
    if left_to_others:  # the true size of the data can show that their members are fragmented too
        return Wait("the etcd members to report their sizes", 0.1)
    return DONE


def _member_health(
    members: Sequence[EtcdClusterMember], found: Sequence[tuple[EtcdClusterMember, MemberStatus]]
) -> tuple[MemberHealth, ...]:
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
    """Clear the NOSPACE alarm, or fail if the database is still full."""

    name: ClassVar[str] = "clear-alarm"
    title: ClassVar[str] = "Clear the etcd NOSPACE alarm"

    async def run(self, coordinator: Coordinator) -> Outcome:
        async with coordinator.etcd() as etcd:
            if await clear_alarm(etcd, coordinator.records):
                coordinator.events.record("", "EtcdSpaceFreed", SPACE_FREED)
        return DONE


async def clear_alarm(etcd: EtcdClient, records: Records) -> bool:
    """Clear the NOSPACE alarm of every member, and return whether there was one.

    Raises KubefortError if a member that responds is still full, because the next write would raise the alarm again.
    """
    alarmed_ids = await etcd.full_members()
    if not alarmed_ids:
        return False
    await _require_below_quota(etcd, records)
    for member_id in alarmed_ids:
        await etcd.clear_full(member_id)
    return True


async def _require_below_quota(etcd: EtcdClient, records: Records) -> None:
    quota = quota_bytes(records.require_cluster().cluster)
    if quota is None:
        return
    members = await list_members(etcd, records)
    for member, status in await statuses(etcd, members):
        if status.db_size + MAX_REQUEST_BYTES >= quota:
            raise KubefortError(
                f"etcd is still full: the database on {member.name} uses {status.db_size >> 20} MiB "
                f"of its {quota >> 20} MiB quota",
                "delete the objects that you do not need, then run `kfctl etcd defrag`",
            )


def quota_bytes(cluster: Cluster) -> int | None:
    """Return the configured quota of etcd's database. Return None if it is disabled, or is not a decimal number."""
    settings = cluster.component("etcd")
    value = settings.flag("quota-backend-bytes") or settings.extra_envs.get("ETCD_QUOTA_BACKEND_BYTES")
    if not value or value == "0":
        return DEFAULT_QUOTA_BYTES
    return int(value) if value.isdecimal() else None


async def no_space_message(etcd: EtcdClient) -> str:
    return f"the etcd database has reached its quota and rejects writes; it holds {await contents(etcd)}"


async def contents(etcd: EtcdClient) -> str:
    """Return the three most numerous resources, such as "120,000 events, 300 pods, 20 secrets"."""
    counts = {name: await etcd.count(f"/registry/{name}/") for name in RESOURCES}
    most = sorted(counts, key=lambda name: counts[name], reverse=True)[:3]
    return ", ".join(f"{counts[name]:,} {name}" for name in most)
