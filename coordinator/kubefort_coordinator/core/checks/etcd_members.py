"""Query the health of etcd members for the rules in clients.etcd.quorum, and prepare a member to stop."""

from __future__ import annotations

import asyncio
from collections.abc import Sequence

from kubefort.errors import KubefortError
from kubefort.kubeadm.addresses import host_port

from kubefort_coordinator.core.checks import vip
from kubefort_coordinator.core.clients.etcd.client import EtcdClient, Member
from kubefort_coordinator.core.clients.etcd.quorum import MemberHealth, stop_blocker
from kubefort_coordinator.core.context import Coordinator
from kubefort_coordinator.core.state.records import HostRecord


def peer_url(host: HostRecord) -> str:
    """Return the peer URL of the etcd member on a host."""
    return f"https://{host_port(host.address, 2380)}"


def member_of(members: Sequence[Member], host: HostRecord) -> Member | None:
    """Return the etcd member on a host, or None. It may still be listed with a previous address of the host."""
    urls = {f"https://{host_port(each, 2380)}" for each in (host.address, *host.previous_addresses)}
    return next((member for member in members if urls.intersection(member.peer_urls)), None)


async def member_health(etcd: EtcdClient, members: Sequence[Member]) -> tuple[MemberHealth, ...]:
    """Return the health of each member. A healthy member responds, has a leader, and reports no error or alarm."""
    return tuple(await asyncio.gather(*(_health_of(etcd, member) for member in members)))


async def _health_of(etcd: EtcdClient, member: Member) -> MemberHealth:
    name = member.name or member.peer_urls[0]
    if not member.client_urls:
        return MemberHealth(member.id, name, started=False, healthy=False, learner=member.is_learner)
    try:
        status = await etcd.status(member.client_urls[0])
    except KubefortError:
        healthy = False
    else:
        healthy = not status.errors and status.leader != 0
    return MemberHealth(member.id, name, started=True, healthy=healthy, learner=member.is_learner)


async def prepare_stop(coordinator: Coordinator, host: HostRecord) -> str:
    """Move leadership off a host's member and return "", or return what to wait for if it cannot stop safely."""
    async with coordinator.etcd() as etcd:
        members = await etcd.members()
        own = member_of(members, host)
        if own is None:
            return ""
        health = await member_health(etcd, members)
        blocker = stop_blocker(health, own.id)
        if blocker:
            return f"etcd to tolerate stopping a member ({blocker})"
        await transfer_leadership(coordinator, etcd, own, health)
    return ""


async def transfer_leadership(
    coordinator: Coordinator, etcd: EtcdClient, own: Member, health: Sequence[MemberHealth]
) -> None:
    """If `own` is the leader, transfer leadership to another member, so that stopping it causes no election.

    Raft drops proposals that are in flight during a transfer, and their clients time out, so the API servers' requests
    are held in the meantime. In case holding fails, the member on the virtual IP holder is preferred: most writes
    arrive there, and the new leader is the first to learn of the transfer, so it loses the fewest.
    """
    voters = [view.id for view in health if view.healthy and not view.learner]
    held = vip.holders(coordinator)
    candidates = [view.id for view in sorted(health, key=lambda view: view.name not in held) if view.id in voters]
    transferee = next((id for id in candidates if id != own.id), None)
    if transferee is not None and own.id in voters and (await etcd.status(own.client_urls[0])).leader == own.id:
        names = [host.name for host in coordinator.hosts.control_planes()]
        can_hold = [name for name in names if coordinator.sessions.session(name).connections]
        async with coordinator.questions.holds.pause(
            name for name in can_hold if not coordinator.hosts.is_paused(name)
        ):
            await etcd.move_leader(own.client_urls[0], transferee)
