"""Query the health of etcd members for the rules in clients.etcd.quorum, and prepare a member to stop."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Sequence
from dataclasses import replace

from kubefort.errors import KubefortError
from kubefort.kubeadm.addresses import host_port
from kubefort.model.hosts.spec import minor_of
from kubefort.model.hosts.status import Condition

from kubefort_coordinator.core.checks import vip
from kubefort_coordinator.core.clients.etcd.client import EtcdClient, EtcdClusterMember
from kubefort_coordinator.core.clients.etcd.quorum import MemberHealth, stop_blocker
from kubefort_coordinator.core.context import Coordinator
from kubefort_coordinator.core.desired.version_overrides import source
from kubefort_coordinator.core.state.records.access import Records
from kubefort_coordinator.core.state.records.documents import HostRecord


def peer_url(host: HostRecord) -> str:
    """Return the peer URL of the etcd member on a host."""
    return f"https://{host_port(host.address, 2380)}"


def member_of(members: Sequence[EtcdClusterMember], host: HostRecord) -> EtcdClusterMember | None:
    """Return the etcd member on a host, or None. It may still be listed with a previous address of the host."""
    urls = {f"https://{host_port(each, 2380)}" for each in (host.address, *host.previous_addresses)}
    return next((member for member in members if urls.intersection(member.peer_urls)), None)


async def list_members(etcd: EtcdClient, records: Records) -> tuple[EtcdClusterMember, ...]:
    """Return the members, each with the client URL of its host. The list itself can lack a member's name and URL."""
    members = await etcd.members()
    external = records.require_cluster().cluster.external_etcd
    known = {
        own.id: replace(own, name=own.name or host.name, client_urls=(f"https://{host_port(host.address, 2379)}",))
        for host in (() if external else records.control_plane_hosts())
        if (own := member_of(members, host)) and (own.started or (host.etcd is not None and not own.is_learner))
    }
    return tuple(known.get(member.id, member) for member in members)


def failure(coordinator: Coordinator, host: str, component: str = "etcd") -> Condition | None:
    """Return the condition of a component if the host's agent reports that it has failed."""
    found = coordinator.sessions.condition_of(host, component)
    return found if found and found.failed else None


def has_exited(coordinator: Coordinator, host: str) -> bool:
    """Return whether the host's member keeps exiting. One that only lacks quorum has failed too, but runs."""
    return (found := failure(coordinator, host)) is not None and found.restarts is not None


def etcd_source(coordinator: Coordinator, host: HostRecord) -> str:
    """Return the version of the bundle whose etcd the host is told to run."""
    version = coordinator.publisher.spec(host.name).running.cluster.kubernetes_version
    return source(coordinator.bundles, version, host.overrides, "etcd")


def can_return_to(coordinator: Coordinator, old: str) -> bool:
    """Return whether etcd `old` can still read the data: etcd converts it once every member runs a newer minor version.

    A member that keeps exiting has not run that version if its data says so or, failing that, if it is the only one and
    was never healthy. One of several may have been replaced, and then the others did not wait for it.
    """
    members = [host for host in coordinator.hosts.control_planes("etcd") if host.etcd is not None]
    for host in members:
        if minor_of(coordinator.bundles.get(etcd_source(coordinator, host)).etcd_version) == minor_of(old):
            return True
        found = failure(coordinator, host.name) if has_exited(coordinator, host.name) else None
        is_new = not host.node_upgrade.done if host.node_upgrade else bool(host.attempt and "etcd" in host.overrides)
        is_new &= len(members) == 1
        if found and (minor_of(found.data_version) == minor_of(old) if found.data_version else is_new):
            return True
    return False


async def member_health(etcd: EtcdClient, members: Sequence[EtcdClusterMember]) -> tuple[MemberHealth, ...]:
    """Return the health of each member. A healthy member responds, has a leader, and reports no error or alarm."""
    return tuple(await asyncio.gather(*(_health_of(etcd, member) for member in members)))


async def _health_of(etcd: EtcdClient, member: EtcdClusterMember) -> MemberHealth:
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
        if failure(coordinator, host.name) and not await is_in_quorum(etcd, host):
            return ""  # stopping it costs nothing, and etcd may not answer until it is repaired
        members = await list_members(etcd, coordinator.records)
        own = member_of(members, host)
        if own is None:
            return ""
        reported = coordinator.sessions.condition_of(host.name, "etcd")
        if reported and reported.ok and not own.is_learner and not await is_in_quorum(etcd, host):
            # A host that was just cut off still counts as connected. It would get its order when it returns.
            return f"etcd on {host.name} to respond, or its agent to report why it does not"
        health = await member_health(etcd, members)
        if not stop_blocker(health, own.id) and await transfer_leadership(coordinator, etcd, own, health):
            health = await member_health(etcd, members)  # a transfer takes long enough for another member to fail
    return f"etcd to tolerate stopping a member ({blocker})" if (blocker := stop_blocker(health, own.id)) else ""


async def is_in_quorum(etcd: EtcdClient, host: HostRecord) -> bool:
    with contextlib.suppress(KubefortError):
        return (await etcd.status(f"https://{host_port(host.address, 2379)}")).leader != 0
    return False


async def transfer_leadership(
    coordinator: Coordinator, etcd: EtcdClient, own: EtcdClusterMember, health: Sequence[MemberHealth]
) -> bool:
    """If `own` leads, transfer leadership, so that stopping it causes no election. Return whether it did lead.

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
        return True
    return False
