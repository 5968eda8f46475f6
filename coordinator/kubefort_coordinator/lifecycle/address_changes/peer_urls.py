"""Tell etcd the new peer URLs of its members, also if members have taken each other's addresses.

Two members cannot have the same URL. Also, the agents redirect each previous address to its host, so that etcd has a
quorum meanwhile. An address can therefore become a member's URL only after its previous owner has forgotten it.

If A and B have exchanged the addresses a and b, neither can go first. So one is *parked*, at a URL that leads nowhere:

    A: a ─▶ parked ─▶ A forgets a ─▶ B: b ─▶ a ─▶ B forgets b ─▶ A: parked ─▶ b

A parked member stays in the quorum, because it connects to all others. Only one is parked at a time. Each step follows
from the records and the member list alone, so any coordinator can take the next one.
"""

from collections.abc import Sequence
from dataclasses import dataclass, field

from kubefort_coordinator.core.clients.etcd.client import EtcdClusterMember
from kubefort_coordinator.core.context import Coordinator
from kubefort_coordinator.core.state.records.documents import HostRecord
from kubefort_coordinator.lifecycle.hosts import etcd_members, host_health
from kubefort_coordinator.lifecycle.hosts.etcd_members import member_of, parked_url, peer_url

ABSENT_AFTER_S = 60.0
"""Seconds without a connection after which an exchange goes on without a host."""


@dataclass
class PeerUrlStep:
    """The changes to etcd's member list that are safe now.

    Attributes:
        new_urls: Member ID → its next peer URL.
        waiting: The hosts whose member does not have its final URL after this step.
        listed_at_previous: Those of them whose member is still listed at a previous address.
    """

    new_urls: dict[int, str] = field(default_factory=dict)
    waiting: set[str] = field(default_factory=set)
    listed_at_previous: set[str] = field(default_factory=set)


def has_taken_peer_address(host: HostRecord, control_planes: Sequence[HostRecord]) -> bool:
    """Return whether a host has an etcd member, and its address is a previous address of another member's host."""
    if host.etcd is None:
        return False
    return any(other.etcd is not None and host.address in other.previous_addresses for other in control_planes)


def next_step(control_planes: Sequence[HostRecord], members: Sequence[EtcdClusterMember]) -> PeerUrlStep:
    """Decide which peer URLs change next."""
    step = PeerUrlStep()
    can_free_an_address = False
    is_one_parked = False
    to_park: tuple[HostRecord, EtcdClusterMember] | None = None
    for host in control_planes:
        if not host.previous_addresses and not host.awaits_peer_url:
            continue
        member = member_of(members, host)
        if member is None:
            continue
        has_final_url = member.peer_urls == (peer_url(host),)
        if has_final_url or not has_taken_peer_address(host, control_planes):
            if not has_final_url:
                step.new_urls[member.id] = peer_url(host)
            can_free_an_address = can_free_an_address or bool(host.previous_addresses)
            continue
        step.waiting.add(host.name)
        if member.peer_urls == (parked_url(host.address),):
            is_one_parked = True
        else:
            step.listed_at_previous.add(host.name)
            to_park = to_park or (host, member)

    if to_park is not None and not can_free_an_address and not is_one_parked:
        host, member = to_park
        step.new_urls[member.id] = parked_url(host.address)
        step.listed_at_previous.remove(host.name)
    return step


async def take_step(coordinator: Coordinator) -> PeerUrlStep:
    """Change the peer URLs that can change now. Raises Unavailable while etcd has no quorum."""
    control_planes = coordinator.records.control_plane_hosts()
    async with coordinator.etcd() as etcd:
        step = next_step(control_planes, await etcd.members())
        for member_id, url in step.new_urls.items():
            await etcd.set_peer_url(member_id, url)
    return step


async def exchange_blocker(coordinator: Coordinator) -> str | None:
    """Return what the next step of an exchange waits for, as text that completes "waiting for ...", or None.

    A host that still has an outdated redirect would send one member's messages to another, and its etcd would exit.
    A step may also restart a member, so all others must be in the quorum.
    """
    present = []
    for host in coordinator.hosts.control_planes("etcd"):
        is_absent = host.left_behind or coordinator.sessions.disconnected_for(host.name) > ABSENT_AFTER_S
        if host.etcd is not None and not is_absent:
            present.append(host)
    for host in present:
        if blocker := host_health.not_converged(coordinator, host.name):
            return blocker
    async with coordinator.etcd() as etcd:
        for host in present:
            if not await etcd_members.is_in_quorum(etcd, host):
                return f"the etcd member on {host.name} to be healthy"
    return None
