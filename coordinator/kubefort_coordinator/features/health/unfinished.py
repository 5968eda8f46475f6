"""Report the hosts that an aborted operation has left half joined, half removed, or without their etcd member."""

from __future__ import annotations

from collections.abc import Iterator

from kubefort import findings
from kubefort.model.reports import fixes
from kubefort.model.reports.health import Finding
from kubefort.model.settings.cluster import CONTROL_PLANE

from kubefort_coordinator.core.context import Coordinator
from kubefort_coordinator.core.engine import journal
from kubefort_coordinator.core.state.records.documents import HostRecord, OperationRecord

_OWN_KINDS = ("bootstrap", "adopt", "join", "reset", "rebuild-etcd", "etcd-restore", "restore")
"""The operations that take a host through such a state. Until one is aborted, it has a finding of its own."""


def problems(coordinator: Coordinator) -> Iterator[Finding]:
    """Yield at most one finding for each host, for at most fixes.MAX_HOSTS hosts."""
    record = coordinator.records.cluster()
    operations = coordinator.records.operations()
    if record is None or not record.bootstrapped or record.unconfirmed:
        return
    own = [
        operation
        for operation in operations
        if operation.state.kind in _OWN_KINDS and operation.state.status != "succeeded"
    ]
    current = [each for each in own if not journal.superseded_by(each, operations)]
    busy = {name for each in current if each.state.status != "aborted" for name in each.hosts}
    found = (_of_host(coordinator, host, current) for host in coordinator.records.hosts() if host.name not in busy)
    for _, problem in zip(range(fixes.MAX_HOSTS), filter(None, found), strict=False):
        yield problem


def _of_host(coordinator: Coordinator, host: HostRecord, stopped: list[OperationRecord]) -> Finding | None:
    name = host.name
    external = coordinator.records.require_cluster().cluster.external_etcd
    if host.stage == "absent":
        return findings.REMOVAL_UNFINISHED.report(hosts=(name,))
    if not host.joined:
        joins = (each for each in stopped if each.state.kind == "join" and name in each.hosts)
        resumable = (join.state.id for join in joins if not journal.resume_blocker(coordinator.records, join))
        todo = (
            *(fixes.kfctl("operation", "resume", id) for id in resumable),
            fixes.kfctl("node", "remove", name, "--force", "--no-drain", when="to give up; it can then join again"),
        )
        return findings.JOIN_UNFINISHED.report(fixes=todo, hosts=(name,))
    if host.role == CONTROL_PLANE and host.etcd is None and not external:
        why = "a restore or a rebuild has stopped it; the API server on this host is stopped too"
        others = any(plane.etcd is not None for plane in coordinator.hosts.control_planes())
        return findings.ETCD_MEMBER_STOPPED.report(detail=why, hosts=(name,)) if others else None
    return None
