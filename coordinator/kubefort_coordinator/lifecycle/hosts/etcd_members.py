"""Query the health of etcd members for the rules in clients.etcd.quorum, and prepare a member to stop."""

import asyncio
from collections.abc import Sequence
from dataclasses import replace

from kubefort.errors import KubefortError
from kubefort.kubeadm.addresses import host_port
from kubefort.model.hosts.spec import minor_of
from kubefort.model.hosts.status import Condition

from kubefort_coordinator.core.clients.etcd.client import EtcdClient, EtcdClusterMember
from kubefort_coordinator.core.clients.etcd.quorum import MemberHealth, stop_blocker
from kubefort_coordinator.core.context import Coordinator
from kubefort_coordinator.core.desired.version_overrides import source
from kubefort_coordinator.core.state.records.access import Records
from kubefort_coordinator.core.state.records.documents import HostRecord
from kubefort_coordinator.lifecycle.hosts import vip

_CLIENT_PORT = 2379
_PEER_PORT = 2380
_PARKED_PORT = 9
"""The port of the discard service, on which no etcd listens."""
_NO_LEADER = 0
"""The leader's ID in the status of a member that knows of none."""


def _client_url(host: HostRecord) -> str:
    return f"https://{host_port(host.address, _CLIENT_PORT)}"


def peer_url(host: HostRecord) -> str:
    """Return the peer URL of the etcd member on a host."""
    return f"https://{host_port(host.address, _PEER_PORT)}"


def parked_url(address: str) -> str:
    """Return the peer URL of a member whose host has `address`, while that address still leads to another member."""
    return f"https://{host_port(address, _PARKED_PORT)}"


def member_of(members: Sequence[EtcdClusterMember], host: HostRecord) -> EtcdClusterMember | None:
    """Return the etcd member on a host, or None. It may be parked, or still be listed with a previous address."""
    # The current address comes last: after an exchange of addresses, another host's member may still be listed there.
    urls = [parked_url(address) for address in (host.address, *host.previous_addresses)]
    urls += [f"https://{host_port(address, _PEER_PORT)}" for address in (*host.previous_addresses, host.address)]
    candidates = [member for url in urls for member in members if url in member.peer_urls]
    for member in candidates:
        if member.name == host.name:
            return member
    return candidates[0] if candidates else None


async def list_members(etcd: EtcdClient, records: Records) -> tuple[EtcdClusterMember, ...]:
    """Return the members, each with the client URL of its host. The list itself can lack a member's name and URL."""
    members = await etcd.members()
    if records.require_cluster().cluster.external_etcd:
        return tuple(members)
    completed: dict[int, EtcdClusterMember] = {}
    for host in records.control_plane_hosts():
        member = member_of(members, host)
        if member is None:
            continue
        is_expected_to_serve = member.started or (host.etcd is not None and not member.is_learner)
        if is_expected_to_serve:
            completed[member.id] = replace(member, name=member.name or host.name, client_urls=(_client_url(host),))
    return tuple(completed.get(member.id, member) for member in members)


def failure(coordinator: Coordinator, host: str, component: str = "etcd") -> Condition | None:
    """Return the condition of a component if the host's agent reports that it has failed."""
    condition = coordinator.sessions.condition_of(host, component)
    return condition if condition and condition.failed else None


def has_exited(coordinator: Coordinator, host: str) -> bool:
    """Return whether the host's member keeps exiting. One that only lacks quorum has failed too, but runs."""
    condition = failure(coordinator, host)
    return condition is not None and condition.restarts is not None


def etcd_source(coordinator: Coordinator, host: HostRecord) -> str:
    """Return the version of the bundle whose etcd the host is told to run."""
    version = coordinator.publisher.spec(host.name).running.cluster.kubernetes_version
    return source(coordinator.bundles, version, host.overrides, "etcd")


def can_return_to(coordinator: Coordinator, old: str) -> bool:
    """Return whether the etcd version `old` can still read the data.

    etcd converts the data once every member has run a newer minor version, so one member that has not is enough.
    """
    hosts = [host for host in coordinator.hosts.control_planes("etcd") if host.etcd is not None]
    return any(_is_still_on_minor(coordinator, host, old, is_only_member=len(hosts) == 1) for host in hosts)


def _is_still_on_minor(coordinator: Coordinator, host: HostRecord, old: str, *, is_only_member: bool) -> bool:
    """Return whether a host's member is told to run the minor version of `old`, or has failed to start a newer one."""
    assigned_version = coordinator.bundles.get(etcd_source(coordinator, host)).etcd_version
    if minor_of(assigned_version) == minor_of(old):
        return True
    condition = failure(coordinator, host.name)
    if condition is None or not has_exited(coordinator, host.name):
        return False
    if condition.data_version:
        return minor_of(condition.data_version) == minor_of(old)

    # The member keeps exiting, and its data shows no version. With several members, that proves nothing: this one
    # may have been replaced, and then the others have converted the data without waiting for it.
    if not is_only_member:
        return False
    # A change that is still under way means that the member was never healthy with the new version.
    if host.node_upgrade:
        return not host.node_upgrade.done
    return host.attempt is not None and "etcd" in host.overrides  # an upgrade of etcd alone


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
        healthy = not status.errors and status.leader != _NO_LEADER
    return MemberHealth(member.id, name, started=True, healthy=healthy, learner=member.is_learner)


async def prepare_stop(coordinator: Coordinator, host: HostRecord) -> str | None:
    """Move leadership off a host's member and return None, or return what to wait for if it cannot stop safely."""
    async with coordinator.etcd() as etcd:
        if failure(coordinator, host.name) and not await is_in_quorum(etcd, host):
            return None  # stopping it costs nothing, and etcd may not answer until it is repaired
        members = await list_members(etcd, coordinator.records)
        member = member_of(members, host)
        if member is None:
            return None

        condition = coordinator.sessions.condition_of(host.name, "etcd")
        is_reported_as_healthy_voter = condition is not None and condition.ok and not member.is_learner
        if is_reported_as_healthy_voter and not await is_in_quorum(etcd, host):
            # A host that was just cut off still counts as connected. It would get its order when it returns.
            return f"etcd on {host.name} to respond, or its agent to report why it does not"

        health = await member_health(etcd, members)
        # Move leadership only if the member may stop. The final check below decides, with the newest health.
        if not stop_blocker(health, member.id):
            has_transferred = await transfer_leadership(coordinator, etcd, member, health)
            if has_transferred:  # that takes long enough for another member to fail
                health = await member_health(etcd, members)
    if blocker := stop_blocker(health, member.id):
        return f"etcd to tolerate stopping a member ({blocker})"
    return None


async def is_in_quorum(etcd: EtcdClient, host: HostRecord) -> bool:
    """Return whether the member on a host responds and has a leader."""
    try:
        status = await etcd.status(_client_url(host))
    except KubefortError:
        return False
    return status.leader != _NO_LEADER


async def transfer_leadership(
    coordinator: Coordinator, etcd: EtcdClient, member: EtcdClusterMember, health: Sequence[MemberHealth]
) -> bool:
    """If `member` leads, transfer leadership, so that stopping it causes no election. Return whether it did lead.

    Raft drops proposals that are in flight during a transfer, and their clients time out, so the API servers' requests
    are held in the meantime. In case holding fails, the member on the virtual IP holder is preferred: most writes
    arrive there, and the new leader is the first to learn of the transfer, so it loses the fewest.
    """
    voters = [voter for voter in health if voter.healthy and not voter.learner]
    vip_holders = vip.holders(coordinator)
    other_voters = [voter for voter in voters if voter.id != member.id]
    is_healthy_voter = any(voter.id == member.id for voter in voters)
    if not other_voters or not is_healthy_voter:
        return False
    status = await etcd.status(member.client_urls[0])
    if status.leader != member.id:
        return False

    transferee = next((voter for voter in other_voters if voter.name in vip_holders), other_voters[0])
    hosts_that_can_hold_requests = [
        host.name
        for host in coordinator.hosts.control_planes()
        if coordinator.sessions.session(host.name).connections and not coordinator.hosts.is_paused(host.name)
    ]
    async with coordinator.questions.holds.pause(hosts_that_can_hold_requests):
        await etcd.move_leader(member.client_urls[0], transferee.id)
    return True
