"""Ask each etcd member for its status, for operators. This also works without a quorum."""

from __future__ import annotations

import asyncio
import contextlib
from urllib.parse import urlsplit

from kubefort.errors import KubefortError
from kubefort.kubeadm.addresses import host_port
from kubefort.model.reports.etcd_status import EtcdMember, EtcdStatus
from kubefort.model.text import one_line
from kubefort.system.retry import within
from msgspec.structs import replace

from kubefort_coordinator.core.checks import etcd_members
from kubefort_coordinator.core.clients.etcd.client import EtcdClient, EtcdClusterMember, MemberStatus
from kubefort_coordinator.core.context import Coordinator
from kubefort_coordinator.features.etcd_repair.decision import may_be_alive

TIMEOUT_S = 2.0


async def read(coordinator: Coordinator) -> EtcdStatus:
    """Return the members within three times TIMEOUT_S, however many of them are down."""
    record = coordinator.records.cluster()
    hosts = {f"https://{host_port(h.address, 2379)}": h.name for h in coordinator.hosts.control_planes("etcd")}
    urls = list(record.cluster.external_etcd or hosts) if record else []
    if not urls:
        return EtcdStatus()
    async with coordinator.etcd() as etcd:
        statuses = await _statuses(etcd, urls)
        listed: dict[str, EtcdClusterMember] = {}
        if answering := [url for url, status in statuses.items() if status and status.leader]:
            etcd.endpoints = tuple(answering)
            with contextlib.suppress(KubefortError, TimeoutError):
                by_id = {status.member_id: url for url, status in statuses.items() if status}
                for each in await within(TIMEOUT_S, etcd_members.list_members(etcd, coordinator.records)):
                    listed[by_id.get(each.id) or _url(each, hosts)] = each
        statuses |= await _statuses(etcd, [url for url in listed if url not in statuses])
    members = (_member(url, hosts.get(url, ""), listed.get(url), statuses[url]) for url in listed or urls)
    members = (replace(member, unknown=True) if _is_only_slow(coordinator, member) else member for member in members)
    return EtcdStatus(tuple(sorted(members, key=lambda each: each.name)))


def _is_only_slow(coordinator: Coordinator, member: EtcdMember) -> bool:
    """Return whether a member did not respond, although the agent, which probes it for longer, reports no fault."""
    return bool(member.host) and not member.version and may_be_alive(coordinator, member.host)


def _url(member: EtcdClusterMember, hosts: dict[str, str]) -> str:
    """Return the client URL of a member. One that has never started has only a peer URL."""
    urls = member.client_urls or (f"https://{host_port(urlsplit(member.peer_urls[0]).hostname or '', 2379)}",)
    return next((url for url in urls if url in hosts), urls[0])


async def _statuses(etcd: EtcdClient, urls: list[str]) -> dict[str, MemberStatus | None]:
    async def ask(url: str) -> MemberStatus | None:
        with contextlib.suppress(KubefortError, TimeoutError):
            return await within(TIMEOUT_S, etcd.status(url))
        return None

    return dict(zip(urls, await asyncio.gather(*map(ask, urls)), strict=True))


def _member(url: str, host: str, listed: EtcdClusterMember | None, status: MemberStatus | None) -> EtcdMember:
    # The URL of an external member can hold a password.
    name = one_line(host or (listed and listed.name) or urlsplit(url).netloc.rpartition("@")[2], 253)
    if status is None:
        return EtcdMember(name, host, learner=bool(listed and listed.is_learner), problem="no response")
    problem = one_line("; ".join(status.errors)) or ("" if status.leader else "no leader")
    leader = status.leader == status.member_id
    version = one_line(status.version, 64)
    return EtcdMember(
        name, host, not problem, leader, status.is_learner, version, status.db_size, status.raft_index, problem
    )
