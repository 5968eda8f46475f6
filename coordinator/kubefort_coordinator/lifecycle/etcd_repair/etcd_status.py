"""Ask each etcd member for its status, for operators. This also works without a quorum."""

import asyncio
import contextlib
from urllib.parse import urlsplit

from kubefort.errors import KubefortError
from kubefort.kubeadm.addresses import host_port
from kubefort.model.reports.etcd_status import EtcdMember, EtcdStatus
from kubefort.model.text import one_line
from kubefort.system.retry import within
from msgspec.structs import replace

from kubefort_coordinator.core.clients.etcd.client import EtcdClient, EtcdClusterMember, MemberStatus
from kubefort_coordinator.core.context import Coordinator
from kubefort_coordinator.lifecycle.etcd_repair.decision import may_be_alive
from kubefort_coordinator.lifecycle.hosts import etcd_members

TIMEOUT_S = 2.0


async def read(coordinator: Coordinator) -> EtcdStatus:
    """Return the status of all members. This takes at most three times TIMEOUT_S, however many of them are down."""
    record = coordinator.records.cluster()
    if record is None:
        return EtcdStatus()
    hosts_by_url = {_client_url(host.address): host.name for host in coordinator.hosts.control_planes("etcd")}
    configured_urls = list(record.cluster.external_etcd or hosts_by_url)
    if not configured_urls:
        return EtcdStatus()

    async with coordinator.etcd() as etcd:
        statuses = await _ask_for_statuses(etcd, configured_urls)
        listed = await _list_members_by_url(coordinator, etcd, statuses, hosts_by_url)
        # etcd can list members at further URLs, which have not been asked yet.
        statuses |= await _ask_for_statuses(etcd, [url for url in listed if url not in statuses])

    # Without a quorum etcd lists no members. Show the configured ones then.
    urls = list(listed) if listed else configured_urls
    members = []
    for url in urls:
        member = _describe_member(url, hosts_by_url.get(url), listed.get(url), statuses[url])
        if _is_only_slow(coordinator, member):
            member = replace(member, unknown=True)
        members.append(member)
    return EtcdStatus(tuple(sorted(members, key=lambda member: member.name)))


async def _list_members_by_url(
    coordinator: Coordinator, etcd: EtcdClient, statuses: dict[str, MemberStatus | None], hosts_by_url: dict[str, str]
) -> dict[str, EtcdClusterMember]:
    """Return etcd's own list of members by client URL. It is empty if no member that has a leader answers in time."""
    urls_with_leader = [url for url, status in statuses.items() if status and status.leader]
    if not urls_with_leader:
        return {}
    etcd.endpoints = tuple(urls_with_leader)
    try:
        members = await within(TIMEOUT_S, etcd_members.list_members(etcd, coordinator.records))
    except KubefortError, TimeoutError:
        return {}
    # A member may have answered at another URL than the one that it advertises.
    answered_at = {status.member_id: url for url, status in statuses.items() if status}
    listed = {}
    for member in members:
        url = answered_at.get(member.id) or _url_of(member, hosts_by_url)
        listed[url] = member
    return listed


def _is_only_slow(coordinator: Coordinator, member: EtcdMember) -> bool:
    """Return whether a member did not respond, although the agent, which probes it for longer, reports no fault."""
    is_managed = bool(member.host)
    has_responded = bool(member.version)
    return is_managed and not has_responded and may_be_alive(coordinator, member.host)


def _client_url(address: str) -> str:
    return f"https://{host_port(address, 2379)}"


def _url_of(member: EtcdClusterMember, hosts_by_url: dict[str, str]) -> str:
    """Return a client URL of a member, preferably that of a host. One that has never started has only a peer URL."""
    if not member.client_urls:
        return _client_url(urlsplit(member.peer_urls[0]).hostname or "")
    for url in member.client_urls:
        if url in hosts_by_url:
            return url
    return member.client_urls[0]


async def _ask_for_statuses(etcd: EtcdClient, urls: list[str]) -> dict[str, MemberStatus | None]:
    """Ask all URLs at once, and return the status from each, or None if it did not answer within TIMEOUT_S."""

    async def ask(url: str) -> MemberStatus | None:
        with contextlib.suppress(KubefortError, TimeoutError):
            return await within(TIMEOUT_S, etcd.status(url))
        return None

    statuses = await asyncio.gather(*(ask(url) for url in urls))
    return dict(zip(urls, statuses, strict=True))


def _describe_member(
    url: str, host: str | None, listed: EtcdClusterMember | None, status: MemberStatus | None
) -> EtcdMember:
    """Return the report on one member. It may be on no host, be missing from etcd's list, or have sent no status."""
    name = one_line(_member_name(url, host, listed), 253)
    if status is None:
        is_learner = listed is not None and listed.is_learner
        return EtcdMember(name, host=host or "", learner=is_learner, problem="no response")
    problem = one_line("; ".join(status.errors))
    if not problem and not status.leader:
        problem = "no leader"
    return EtcdMember(
        name,
        host=host or "",
        healthy=not problem,
        leader=status.leader == status.member_id,
        learner=status.is_learner,
        version=one_line(status.version, 64),
        db_size=status.db_size,
        raft_index=status.raft_index,
        problem=problem,
        full=status.is_full,
    )


def _member_name(url: str, host: str | None, listed: EtcdClusterMember | None) -> str:
    if host:
        return host
    if listed is not None and listed.name:
        return listed.name
    # Keep only HOST:PORT, because the URL of an external member can hold a password.
    return urlsplit(url).netloc.rpartition("@")[2]
