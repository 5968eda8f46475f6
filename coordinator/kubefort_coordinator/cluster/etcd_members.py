"""etcd's members as they are now, in the form that the rules of kubefort_coordinator.clients.etcd.quorum judge."""

from __future__ import annotations

import asyncio
from collections.abc import Sequence

from kubefort.errors import KubefortError
from kubefort.kubeadm.addresses import host_port

from kubefort_coordinator.clients.etcd.client import EtcdClient, Member
from kubefort_coordinator.clients.etcd.quorum import MemberHealth, stop_blocker
from kubefort_coordinator.cluster import vip
from kubefort_coordinator.context import Coordinator
from kubefort_coordinator.state.records import HostRecord


def peer_url(host: HostRecord) -> str:
    """Where etcd's other members reach the one on this host."""
    return f"https://{host_port(host.address, 2380)}"


def member_of(members: Sequence[Member], host: HostRecord) -> Member | None:
    """The member on a host."""
    return next((member for member in members if peer_url(host) in member.peer_urls), None)


async def member_health(etcd: EtcdClient, members: Sequence[Member]) -> tuple[MemberHealth, ...]:
    """Each member with its health: it answers, knows a leader, and reports no error or alarm."""
    return tuple(await asyncio.gather(*(_view(etcd, member) for member in members)))


async def _view(etcd: EtcdClient, member: Member) -> MemberHealth:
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
    """Why the host's member may not stop now; "" when it may: it leads no more."""
    async with coordinator.etcd() as etcd:
        members = await etcd.members()
        own = member_of(members, host)
        if own is None:
            return ""
        seen = await member_health(etcd, members)
        blocker = stop_blocker(seen, own.id)
        if blocker:
            return f"etcd to spare a member ({blocker})"
        await transfer_leadership(coordinator, etcd, own, seen)
    return ""


async def transfer_leadership(
    coordinator: Coordinator, etcd: EtcdClient, own: Member, seen: Sequence[MemberHealth]
) -> None:
    """Where a member leads, another one does from now on: so nobody waits for an election when it stops.

    Raft drops the writes that are on their way to a leader which hands over, and their clients get a time-out: so the
    API servers' requests wait meanwhile. Should that fail, the heir is the first to know and loses least: so it is the
    member behind the virtual IP, where most writes come in.
    """
    well = [view.id for view in seen if view.healthy and not view.learner]
    held = vip.holders(coordinator)
    heirs = [view.id for view in sorted(seen, key=lambda view: view.name not in held) if view.id in well]
    heir = next((id for id in heirs if id != own.id), None)
    if heir is not None and own.id in well and (await etcd.status(own.client_urls[0])).leader == own.id:
        sights = {host.name: coordinator.sessions.session(host.name) for host in coordinator.hosts.control_planes()}
        able = [name for name, session in sights.items() if session.connections and session.holds]
        async with coordinator.holds.pause(name for name in able if not coordinator.hosts.is_paused(name)):
            await etcd.move_leader(own.client_urls[0], heir)
