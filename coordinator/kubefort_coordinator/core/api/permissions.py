"""The role that a request needs. Anything that can give root on a host, or a key of the cluster, needs admin.

The lists here name what the role "operator" may do, so a new kind of operation or a new argument needs admin.

The role follows the effect, not the command: what drains a trusted host, or aborts another operation, needs the role of
`kfctl node drain` or `kfctl operation abort`. An upgrade is the exception, because an admin allows it by adding its
bundle. It drains trusted hosts too, but an operator cannot make it delete their pods or data.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping
from functools import partial
from typing import Any

import msgspec
from kubefort.model import document
from kubefort.model.access import OperatorRole
from kubefort.model.network import bgp
from kubefort.model.operations.operation import RolloutOptions
from kubefort.model.settings.cluster import WORKER
from kubefort.model.versions import FORMER_ROLE_KEY, ROLE_KEY

from kubefort_coordinator.core.api.access import ACCESS
from kubefort_coordinator.core.context import Coordinator
from kubefort_coordinator.core.desired.render import cluster_of
from kubefort_coordinator.core.engine import journal, queue
from kubefort_coordinator.core.engine.operation import OperationType, interruption
from kubefort_coordinator.core.feature import installed_features
from kubefort_coordinator.core.operations.registry import operation_types, planners
from kubefort_coordinator.core.state.records.access import Records
from kubefort_coordinator.core.state.records.documents import OperationRecord

_ROLLOUT = frozenset(field.encode_name for field in msgspec.structs.fields(RolloutOptions))
"""The role "operator" may set these for every kind below that has them, except for a gate command."""
_UPGRADE = "version drain rollback bandwidth ignoredChecks plannedEtcd"

OPERATOR_TYPES: Mapping[str, str] = {
    # Kind of operation or plan: the arguments that the role "operator" may set. "host" must be an ordinary worker.
    "cordon": "host drain",
    "uncordon": "host drain",
    "drain": "host drain",
    "label": "host change",
    "join": "host ignoredChecks",
    "reset": "host force drain",
    "restart": "component",
    "renew": "",
    "reboot": "all ifRequired scheduled timeoutS drain",
    "vip-move": "host",
    "vip-rotate-key": "",
    "etcd-snapshot": "name",
    "etcd-snapshot-verify": "name",
    "defragment-etcd": "",
    "upgrade": _UPGRADE,
    "multi-minor-upgrade": f"{_UPGRADE} confirmed yes etcdOnly",
    "upgrade-component": f"{_UPGRADE} component",
}

_FORCED_DRAIN = ("deleteEmptydirData", "deleteUnmanagedPods", "ignoreAdmissionErrors", "confirmed")
"""Consent to downtime is not among these: it deletes no data, and --ignore-workloads allows the same evictions."""


def role_for_request(method: str, request: Any, coordinator: Coordinator) -> OperatorRole:
    """Return the lowest role that may send this request. Raises InvalidInput if its arguments cannot be decoded."""
    name = method.rpartition("/")[2]
    records = coordinator.records
    if name in ("StartOperation", "StartPlan"):
        kind = (operation_types if name == "StartOperation" else planners)(installed_features(coordinator)).get(
            request.kind
        )
        if kind is None or request.kind not in OPERATOR_TYPES:
            return "admin"
        arguments = document.decode(request.arguments, kind.arguments, f"arguments of {request.kind}")
        if isinstance(kind, OperationType):
            preempts = partial(kind.precedence.preempts, arguments)
            if not _may_manage(_aborted(request.kind, kind.hosts(arguments), coordinator, preempts), records):
                return "admin"
        return role_for_operation(request.kind, journal.stored(arguments), records)
    if name in ("AbortOperation", "ResumeOperation"):
        # Resuming an operation also resumes the one that it waits for, and lets the rest of the queue run.
        first = records.require_operation(request.id)
        while first.state.status == "queued" or queue.is_blocked(records, first):
            first = records.require_operation(first.state.after)
        affected = list(queue.starting_at(records, first.state.id))
        if name == "ResumeOperation" and first.state.status != "running":
            affected += _aborted(first.state.kind, first.hosts, coordinator)
            # The hosts keep these ignored checks, as after a join with them.
            own_argument = "ignoredChecks" in OPERATOR_TYPES.get(first.state.kind, "")
            if request.ignored_checks and not own_argument and _any_privileged(first.hosts, records):
                return "admin"
        return _operator_if(_may_manage(affected, records))
    if name == "CreateToken":
        fields = {field.name for field, _ in request.ListFields()}
        ordinary = request.role == WORKER and not _needs_admin(request.labels, records)
        return _operator_if(ordinary and fields <= {"role", "lifetime_s", "uses", "labels", "taints"})
    if name == "DeleteToken":
        token = records.token(request.id.partition(".")[0])
        trusted = token is not None and (
            token.role != WORKER or _is_privileged(token.host, records) or _needs_admin(token.labels, records)
        )
        return _operator_if(not trusted)
    if name in ("RevokeHost", "PauseHost", "ReadLog"):
        return _operator_if(not _is_privileged(request.host if name == "ReadLog" else request.name, records))
    return ACCESS[method].role or "admin"


def role_for_operation(kind: str, arguments: Mapping[str, Any], records: Records) -> OperatorRole:
    """Return the lowest role that may start, resume or abort an operation. `arguments` are as journalled."""
    return _operator_if(
        kind in OPERATOR_TYPES
        and set(arguments) - _ROLLOUT <= set(OPERATOR_TYPES[kind].split())
        and not _has_own_command(arguments, records)  # it runs on the coordinator's host
        and arguments.get("component" if kind == "upgrade-component" else "") != "containerd"  # not from a bundle
        and not _needs_admin(arguments.get("change", {}).get("labels", {}), records, arguments.get("host", ""))
        and (kind == "vip-move" or not _is_privileged(arguments.get("host", ""), records))
        and not (kind == "reboot" and (arguments.get("all") or _any_privileged(arguments.get("hosts", ()), records)))
        and not ("upgrade" in kind and _deletes(arguments.get("drain", {})))
    )


def _has_own_command(arguments: Mapping[str, Any], records: Records) -> bool:
    """Return whether the gate has a command other than the one that an admin gave to the reboot schedule."""
    gate = arguments.get("gate", {})
    record = records.cluster()
    scheduled = list(record.cluster.reboot_schedule.gate_command) if record and arguments.get("scheduled") else []
    return bool(gate.get("command")) and (gate["command"] != scheduled or bool(gate.get("script")))


def _deletes(drain: Mapping[str, Any]) -> bool:
    """Return whether a drain with these settings loses data or overrides a PodDisruptionBudget."""
    return drain.get("onTimeout") == "delete" or any(drain.get(each) for each in _FORCED_DRAIN)


def _aborted(
    kind: str,
    hosts: Iterable[str],
    coordinator: Coordinator,
    preempts: Callable[[OperationRecord, Coordinator], bool] = lambda *_: False,
) -> list[OperationRecord]:
    """Return the running operations that starting or resuming one of this kind aborts."""
    kinds = operation_types(installed_features(coordinator))
    return [
        operation
        for operation in coordinator.records.operations()
        if operation.state.status == "running"
        and (
            preempts(operation, coordinator)
            or interruption(kinds, operation.state.kind, kind, same_host=not set(operation.hosts).isdisjoint(hosts))
            == "interrupt"
        )
    ]


def _may_manage(operations: Iterable[OperationRecord], records: Records) -> bool:
    """Return whether the role "operator" may abort and resume these. An admin's answer to a question is no flag."""
    return all(
        role_for_operation(record.state.kind, journal.without_consent(record.arguments), records) == "operator"
        for record in operations
    )


def _any_privileged(names: Iterable[str], records: Records) -> bool:
    return any(_is_privileged(name, records) for name in names)


def _operator_if(allowed: bool) -> OperatorRole:
    return "operator" if allowed else "admin"


def _is_privileged(name: str, records: Records) -> bool:
    """Return whether a host is a control plane, runs the coordinator, or is reserved for trusted pods."""
    host = records.host(name)
    return host is not None and (
        host.role != WORKER or host.address == records.settings().address or any(map(is_privileged_label, host.labels))
    )


def _needs_admin(labels: Mapping[str, str | None], records: Records, name: str = "") -> bool:
    """Return whether these labels, of which None is a removal, can give a host trusted pods or a secret."""
    clusters = [record.cluster] if labels and (record := records.cluster()) else []
    if clusters and (host := records.host(name)):  # it may be ahead of the cluster in a rollout
        clusters.append(cluster_of(clusters[0], host))
    reveals = (bgp.reveals_password(cluster.bgp, *label) for cluster in clusters for label in labels.items())
    return any(map(is_privileged_label, labels)) or any(reveals)


def is_privileged_label(key: str) -> bool:
    """Return whether pods select this label to run only on trusted nodes."""
    return key in (ROLE_KEY, FORMER_ROLE_KEY) or key.partition("/")[0].endswith("node-restriction.kubernetes.io")
