"""Report the hosts that an aborted operation has left half joined, half removed, or without their etcd member."""

import itertools
from collections.abc import Iterator

from kubefort import findings
from kubefort.model.reports import fixes
from kubefort.model.reports.health import Finding
from kubefort.model.settings.cluster import CONTROL_PLANE

from kubefort_coordinator.core.context import Coordinator
from kubefort_coordinator.core.engine import journal
from kubefort_coordinator.core.state.records.documents import HostRecord, OperationRecord

_MEMBERSHIP_KINDS = ("bootstrap", "adopt", "join", "reset", "rebuild-etcd", "etcd-restore", "restore")
"""The operations that take a host through such a state. Until one is aborted, it has a finding of its own."""


def problems(coordinator: Coordinator) -> Iterator[Finding]:
    """Yield at most one finding for each host, for at most fixes.MAX_HOSTS hosts."""
    record = coordinator.records.cluster()
    operations = coordinator.records.operations()
    if record is None or not record.bootstrapped or record.unconfirmed:
        return
    unfinished = []
    hosts_in_progress: set[str] = set()
    for operation in operations:
        if operation.state.kind not in _MEMBERSHIP_KINDS or operation.state.status == "succeeded":
            continue
        if journal.superseded_by(operation, operations):
            continue
        unfinished.append(operation)
        if operation.state.status != "aborted":  # it is still running, or can be resumed
            hosts_in_progress.update(operation.hosts)

    idle_hosts = [host for host in coordinator.records.hosts() if host.name not in hosts_in_progress]
    results = (_check_host(coordinator, host, unfinished) for host in idle_hosts)
    yield from itertools.islice((problem for problem in results if problem), fixes.MAX_HOSTS)


def _check_host(coordinator: Coordinator, host: HostRecord, unfinished: list[OperationRecord]) -> Finding | None:
    """Return the finding for a host that is half removed, half joined or without its etcd member, or else None."""
    if host.stage == "absent":
        return findings.REMOVAL_UNFINISHED.report(hosts=(host.name,))
    if not host.joined:
        return _report_unfinished_join(coordinator, host.name, unfinished)
    has_external_etcd = coordinator.records.require_cluster().cluster.external_etcd
    lacks_etcd_member = host.role == CONTROL_PLANE and host.etcd is None and not has_external_etcd
    if lacks_etcd_member and any(plane.etcd is not None for plane in coordinator.hosts.control_planes()):
        detail = "a restore or a rebuild has stopped it; the API server on this host is stopped too"
        return findings.ETCD_MEMBER_STOPPED.report(detail=detail, hosts=(host.name,))
    return None


def _report_unfinished_join(coordinator: Coordinator, name: str, unfinished: list[OperationRecord]) -> Finding:
    todo = []
    for operation in unfinished:
        is_join_of_host = operation.state.kind == "join" and name in operation.hosts
        if is_join_of_host and not journal.resume_blocker(coordinator.records, operation):
            todo.append(fixes.kfctl("operation", "resume", operation.state.id))
    todo.append(fixes.kfctl("node", "remove", name, "--force", "--no-drain", when="to give up; it can then join again"))
    return findings.JOIN_UNFINISHED.report(fixes=tuple(todo), hosts=(name,))
