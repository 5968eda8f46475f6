"""Phases that free space in etcd. A member whose only error is the NOSPACE alarm counts as healthy here."""

import contextlib
from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass, field
from typing import ClassVar, NamedTuple

from kubefort.errors import KubefortError, Unavailable
from kubefort.model.operations.etcd_operation import RAISE_QUOTA_PHASE
from kubefort.model.settings import etcd_quota
from kubefort.system.paths import ETCD_DATA

from kubefort_coordinator.core.clients.etcd.client import EtcdClient, EtcdClusterMember, MemberStatus
from kubefort_coordinator.core.clients.etcd.quorum import MemberHealth, stop_blocker
from kubefort_coordinator.core.context import Coordinator
from kubefort_coordinator.core.desired.render import cluster_of
from kubefort_coordinator.core.engine.phase import DONE, Outcome, Phase, Wait
from kubefort_coordinator.core.state.records.access import Records
from kubefort_coordinator.core.util.disk_space import disk_full_error
from kubefort_coordinator.lifecycle.etcd_repair import contents
from kubefort_coordinator.lifecycle.hosts.etcd_members import list_members

TIMEOUT_S = 600.0
"""Timeout for compacting or defragmenting one member: enough for several GiB on a slow disk."""
SLACK = 1.1
SLACK_BYTES = 1 << 20
"""A database within this factor plus these bytes of its data size counts as defragmented."""

SPACE_FREED = "cleared the NOSPACE alarm: etcd accepts writes again"


class RespondingMember(NamedTuple):
    """An etcd member, and the status that it has just reported."""

    member: EtcdClusterMember
    status: MemberStatus


@dataclass(frozen=True)
class CompactEtcd(Phase):
    """Discard the history of every key. If the database is full, report the largest kinds."""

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
        if _is_raising_quota(coordinator):  # a member may be about to stop, and the quorum needs the others then
            return Wait("the etcd members to restart with a higher quota", 1.0)
        async with coordinator.etcd() as etcd:
            outcome = await defragment_next(etcd, coordinator.records, free_bytes(coordinator), self.defragmented)
        return DONE if outcome is None else outcome


def _is_raising_quota(coordinator: Coordinator) -> bool:
    for operation in coordinator.records.running():
        if any(phase.name == RAISE_QUOTA_PHASE and phase.status == "running" for phase in operation.state.phases):
            return True
    return False


def free_bytes(coordinator: Coordinator) -> dict[str, int]:
    """Return the free space on etcd's disk by host, as far as connected agents report it."""
    free: dict[str, int] = {}
    for host in coordinator.hosts.control_planes():
        session = coordinator.sessions.session(host.name)
        if not session.connections or session.status is None:
            continue
        if session.status.etcd_free_mib is not None:
            free[host.name] = session.status.etcd_free_mib << 20
    return free


def require_space(verb: str, host: str, size: int, free: Mapping[str, int]) -> None:
    """Raise KubefortError if the host is known to lack the space for a database of `size` bytes."""
    needed = size + etcd_quota.DISK_RESERVE_BYTES
    if host in free and free[host] < needed:
        shortage = f"{ETCD_DATA} has {free[host] >> 20} MiB free (requires {needed >> 20} MiB)"
        raise disk_full_error(ETCD_DATA, f"cannot {verb} the etcd member on {host}: {shortage}")


async def statuses(etcd: EtcdClient, members: Sequence[EtcdClusterMember]) -> list[RespondingMember]:
    """Return the members that respond, each with its status."""
    responding = []
    for member in members:
        if not member.client_urls:
            continue
        with contextlib.suppress(Unavailable):
            status = await etcd.status(member.client_urls[0])
            responding.append(RespondingMember(member, status))
    return responding


def is_fragmented(db_size: int, data_size: int) -> bool:
    """Return whether a database is much larger than the data in it."""
    return db_size > data_size * SLACK + SLACK_BYTES


async def defragment_next(
    etcd: EtcdClient,
    records: Records,
    free: Mapping[str, int],
    defragmented: set[int],
    left_to_others: Collection[str] = (),
) -> Outcome | None:
    """Defragment one member, if the others keep quorum meanwhile.

    Args:
        etcd: A client for all members.
        records: The coordinator state.
        free: Host → the free bytes on etcd's disk, where known.
        defragmented: The IDs of the members that earlier calls have defragmented. This call adds to it.
        left_to_others: The names of the members that other coordinators defragment.

    Returns:
        Wait if the caller must call again, DONE if no member that responds is left, and None if only members in
        `left_to_others` are left.

    Raises:
        KubefortError: A member lacks the disk space for the copy that a defragmentation makes.
    """
    members = await list_members(etcd, records)
    responding = await statuses(etcd, members)
    if not responding:
        return Wait("an etcd member to report its status", 1.0)
    due = _members_to_defragment(responding, defragmented, left_to_others)
    if not due:
        return DONE
    candidates = [candidate for candidate in due if candidate.member.name not in left_to_others]
    if not candidates:
        return None
    for member, status in candidates:
        require_space("defragment", member.name, status.db_in_use, free)

    chosen = min(candidates, key=_is_leader)  # the leader goes last
    if await etcd.full_members():
        # etcd rejects writes anyway, so do not wait for a member that may never return.
        members = tuple(member for member, _ in responding)
    if blocker := stop_blocker(_member_health(members, responding), chosen.member.id):
        return Wait(f"etcd to tolerate stopping a member ({blocker})", 1.0)
    await etcd.defragment(chosen.status.endpoint, TIMEOUT_S)
    defragmented.add(chosen.member.id)

    if len(due) > 1:
        return Wait(f"{len(due) - 1} more etcd member(s) to be defragmented", 0.1)
    if left_to_others:  # the true size of the data can show that their members are fragmented too
        return Wait("the etcd members to report their sizes", 0.1)
    return DONE


def _members_to_defragment(
    responding: Sequence[RespondingMember], defragmented: Collection[int], left_to_others: Collection[str]
) -> list[RespondingMember]:
    """Return the members that are not `defragmented` yet. Those `left_to_others` count only if they are fragmented.

    After a compaction, `db_in_use` stays too high until etcd has committed more writes, which a full etcd never does.
    Only a defragmentation shows the true size, so each member gets exactly one, whatever it reports before or after.
    """
    data_size = min(status.db_in_use for _, status in responding)  # all members hold the same data
    due = []
    for member, status in responding:
        if member.id in defragmented or member.is_learner:  # a learner refuses the request
            continue
        if member.name not in left_to_others or is_fragmented(status.db_size, data_size):
            due.append(RespondingMember(member, status))
    return due


def _is_leader(candidate: RespondingMember) -> bool:
    return candidate.status.leader == candidate.member.id


def _member_health(members: Sequence[EtcdClusterMember], responding: Sequence[RespondingMember]) -> list[MemberHealth]:
    """Return the members' health as `etcd_members.member_health` does, but ignore the NOSPACE alarm."""
    healthy_ids = set()
    for member, status in responding:
        if status.leader and not status.has_other_errors:
            healthy_ids.add(member.id)
    return [
        MemberHealth(
            member.id, member.name, started=member.started, healthy=member.id in healthy_ids, learner=member.is_learner
        )
        for member in members
    ]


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


async def clear_alarm(etcd: EtcdClient, records: Records, *, with_headroom: bool = False) -> bool:
    """Clear the NOSPACE alarm of every member, and return whether there was one.

    Raises KubefortError if a member that responds is still full, because the next write would raise the alarm again.
    `with_headroom` also raises it if a member is so nearly full that the alarm would soon return.
    """
    alarmed_ids = await etcd.full_members()
    if not alarmed_ids:
        return False
    await _require_below_quota(etcd, records, with_headroom=with_headroom)
    for member_id in alarmed_ids:
        await etcd.clear_full(member_id)
    return True


async def _require_below_quota(etcd: EtcdClient, records: Records, *, with_headroom: bool) -> None:
    cluster = records.require_cluster().cluster
    members = await list_members(etcd, records)
    for member, status in await statuses(etcd, members):
        # While a new quota rolls out, a host has it before the cluster's settings do.
        host = records.host(member.name)
        quota = etcd_quota.quota_bytes(cluster_of(cluster, host) if host else cluster)
        if quota is None:
            continue
        is_full = status.db_size + etcd_quota.MAX_REQUEST_BYTES >= quota
        lacks_headroom = with_headroom and not etcd_quota.has_headroom(status.db_size, quota)
        if is_full or lacks_headroom:
            new_quota = etcd_quota.as_quantity(etcd_quota.suggested_quota(status.db_size, quota))
            raise KubefortError(
                f"etcd is still full: the database on {member.name} uses {status.db_size >> 20} MiB "
                f"of its {quota >> 20} MiB quota",
                f"run `kfctl etcd defrag --quota {new_quota}`, then delete the objects that you do not need",
            )


async def no_space_message(etcd: EtcdClient) -> str:
    """Return the message of the event EtcdNoSpace. This reads a bounded part of the database."""
    largest = contents.describe(await contents.largest_kinds(etcd))
    return f"the etcd database has reached its quota and rejects writes; the largest kinds are {largest}"
