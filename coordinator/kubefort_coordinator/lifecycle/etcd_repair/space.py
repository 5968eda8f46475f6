"""Report an etcd database that is full or nearly so: what fills it, and the one command that makes space."""

import asyncio
from collections.abc import Sequence
from dataclasses import dataclass, field

from kubefort import findings
from kubefort.model.reports import fixes
from kubefort.model.reports.etcd_status import EtcdMember
from kubefort.model.reports.health import Finding
from kubefort.model.settings import etcd_quota

from kubefort_coordinator.core.context import Coordinator
from kubefort_coordinator.core.desired.render import cluster_of
from kubefort_coordinator.core.util.background import Latest
from kubefort_coordinator.lifecycle.etcd_repair import contents, etcd_status
from kubefort_coordinator.lifecycle.etcd_repair.contents import KindSize

NEARLY_FULL_RATIO = 0.8
REUSE_S = 30.0
"""For how long a measurement is reused. It loads etcd, and any viewer can ask for it."""
MAX_OVERHEAD = 3
"""A defragmented database is at most this many times as large as its keys and values."""


@dataclass
class MeasuredKinds:
    """The coordinator's memory of what it last found in etcd."""

    latest: Latest[list[KindSize]] = field(default_factory=Latest)


async def check(coordinator: Coordinator) -> list[Finding]:
    """Return the finding EtcdFull, if it applies. This needs no leader, and no agent."""
    record = coordinator.records.cluster()
    if record is None or record.cluster.external_etcd:
        return []
    # While a new quota rolls out, the member that still has the old one decides.
    host_settings = [cluster_of(record.cluster, host) for host in coordinator.hosts.control_planes("etcd")]
    quotas = [quota for quota in map(etcd_quota.quota_bytes, host_settings) if quota is not None]
    if not quotas:
        return []
    quota = min(quotas)
    members = (await etcd_status.read(coordinator)).members
    if not any(member.full or member.db_size > NEARLY_FULL_RATIO * quota for member in members):
        return []
    return [finding(members, await _measure(coordinator), quota=quota, highest_quota=max(quotas))]


async def _measure(coordinator: Coordinator) -> list[KindSize]:
    async def read() -> list[KindSize]:
        async with coordinator.etcd() as etcd:
            return await contents.largest_kinds(etcd)

    latest = coordinator.memory(MeasuredKinds).latest
    if latest.result is not None and latest.age < REUSE_S:
        return latest.result
    return await asyncio.shield(latest.refresh(read))


def finding(members: Sequence[EtcdMember], kinds: list[KindSize], *, quota: int, highest_quota: int) -> Finding:
    """Describe a database that is full or nearly so. `highest_quota` is above `quota` if a raise is unfinished."""
    db_size = max(member.db_size for member in members)
    usage = f"its database uses {db_size >> 20} MiB of its {quota >> 20} MiB quota"
    detail = f"the largest kinds are {contents.describe(kinds)}"

    data_size = sum(kind.size for kind in kinds)
    is_data_size_known = bool(kinds) and not any(kind.is_unread for kind in kinds)
    is_mostly_history = is_data_size_known and data_size * MAX_OVERHEAD < quota
    todo = []
    if is_mostly_history:
        todo.append(fixes.kfctl("etcd", "defrag", when="most of the database is old revisions or free pages"))
    else:
        if silent := [member.name for member in members if not member.version]:
            advice = f"first bring back etcd on {', '.join(silent)}: every member must restart with the new quota"
            todo.append(fixes.by_hand(advice))
        new_quota = max(etcd_quota.suggested_quota(db_size, quota), highest_quota)
        when = "as root on a control-plane host; then delete the objects that you do not need"
        todo.append(fixes.kfctl("etcd", "defrag", "--quota", etcd_quota.as_quantity(new_quota), when=when))

    # A member that does not respond is left out, so that this finding does not hide the one about its fault.
    if full_hosts := tuple(member.host for member in members if member.full):
        message = f"etcd is full and rejects writes: {usage}"
        return findings.ETCD_FULL.report(message, detail, fixes=tuple(todo), hosts=full_hosts)
    return findings.ETCD_FULL.report(f"etcd is nearly full: {usage}", detail, fixes=tuple(todo), severity="warning")
