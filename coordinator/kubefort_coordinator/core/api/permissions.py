"""The role that a request needs. Anything that can give root on a host, or a key of the cluster, needs admin.

The lists here name what the role "operator" may do, so a new kind of operation or a new argument needs admin.

The role follows the effect, not the command: what drains a trusted host, or aborts another operation, needs the role of
`kfctl node drain` or `kfctl operation abort`. An upgrade is the exception, because an admin allows it by adding its
bundle. It drains trusted hosts too, but an operator cannot make it delete their pods or data.
"""

from collections.abc import Callable, Iterable, Mapping
from functools import partial
from typing import Any

import msgspec
from kubefort.kubeadm.node_pools import with_pool
from kubefort.model.access import OperatorRole
from kubefort.model.network import bgp
from kubefort.model.operations.operation import RolloutOptions
from kubefort.model.settings.cluster import WORKER, Cluster, NodePool
from kubefort.model.settings.host_files import files_for
from kubefort.model.versions import FORMER_ROLE_KEY, ROLE_KEY
from kubefort.redaction.settings import has_secret

from kubefort_coordinator.core.api.access import ACCESS, short_name
from kubefort_coordinator.core.api.requests import decode_request
from kubefort_coordinator.core.context import Coordinator
from kubefort_coordinator.core.desired.render import cluster_of
from kubefort_coordinator.core.engine import journal, queue
from kubefort_coordinator.core.engine.operation import OperationType, interruption
from kubefort_coordinator.core.feature import installed_features, operation_types, planners
from kubefort_coordinator.core.state.records.access import Records
from kubefort_coordinator.core.state.records.documents import OperationRecord

_ROLLOUT = frozenset(field.encode_name for field in msgspec.structs.fields(RolloutOptions))
"""The role "operator" may set these for every kind below that has them, except for a gate command."""
_UPGRADE = ("version", "drain", "rollback", "bandwidth", "ignoredChecks", "plannedEtcd")

OPERATOR_TYPES: Mapping[str, tuple[str, ...]] = {
    # Kind of operation or plan: the arguments that the role "operator" may set. "host" must be an ordinary worker.
    "cordon": ("host", "drain"),
    "uncordon": ("host", "drain"),
    "drain": ("host", "drain"),
    "label": ("host", "change"),
    "join": ("host", "ignoredChecks"),
    "reset": ("host", "force", "drain"),
    "restart": ("component",),
    "renew": (),
    "reboot": ("all", "ifRequired", "scheduled", "timeoutS", "drain"),
    "vip-move": ("host",),
    "vip-rotate-key": (),
    "etcd-snapshot": ("name",),
    "etcd-snapshot-verify": ("name",),
    "defragment-etcd": (),
    "upgrade": _UPGRADE,
    "multi-minor-upgrade": (*_UPGRADE, "confirmed", "yes", "etcdOnly"),
    "upgrade-component": (*_UPGRADE, "component"),
}

_OPERATOR_TOKEN_FIELDS = {"role", "lifetime_s", "uses", "labels", "taints", "pool"}
"""The fields of CreateTokenRequest that the role "operator" may set."""

_FORCED_DRAIN = ("deleteEmptydirData", "deleteUnmanagedPods", "ignoreAdmissionErrors", "confirmed")
"""Consent to downtime is not among these: it deletes no data, and --ignore-workloads allows the same evictions."""


def role_for_request(method: str, request: Any, coordinator: Coordinator) -> OperatorRole:
    """Return the lowest role that may send this request. Raises InvalidInput if its arguments cannot be decoded."""
    records = coordinator.records
    rpc = short_name(method)
    if rpc in ("StartOperation", "StartPlan"):
        is_allowed = _operator_may_start(request, coordinator, is_plan=rpc == "StartPlan")
    elif rpc in ("AbortOperation", "ResumeOperation"):
        is_allowed = _operator_may_abort_or_resume(request, coordinator, resumes=rpc == "ResumeOperation")
    elif rpc == "CreateToken":
        is_allowed = _operator_may_create_token(request, records)
    elif rpc == "DeleteToken":
        is_allowed = _operator_may_delete_token(request, records)
    elif rpc in ("RevokeHost", "PauseHost"):
        is_allowed = not _is_privileged(request.name, records)
    elif rpc == "ReadLog":
        is_allowed = not _is_privileged(request.host, records)
    else:
        return ACCESS[method].role or "admin"
    return "operator" if is_allowed else "admin"


def _operator_may_start(request: Any, coordinator: Coordinator, *, is_plan: bool) -> bool:
    """Return whether the role "operator" may start the operation or plan, and abort the operations that it aborts."""
    records = coordinator.records
    features = installed_features(coordinator)
    kinds = planners(features) if is_plan else operation_types(features)
    kind = kinds.get(request.kind)
    if kind is None or request.kind not in OPERATOR_TYPES:
        return False
    arguments = decode_request(request.arguments, kind.arguments, f"arguments of {request.kind}")
    if isinstance(kind, OperationType):
        preempts = partial(kind.precedence.preempts, arguments)
        aborted = _operations_aborted_by(request.kind, kind.hosts(arguments), coordinator, preempts)
        if not _operator_may_manage(aborted, records):
            return False
    return role_for_operation(request.kind, journal.stored(arguments), records) == "operator"


def _operator_may_abort_or_resume(request: Any, coordinator: Coordinator, *, resumes: bool) -> bool:
    """Return whether the role "operator" may manage every operation that the request affects.

    Resuming an operation also resumes the one that it waits for, and lets the rest of the queue run.
    """
    records = coordinator.records
    head = records.require_operation(request.id)
    # Follow the queue backwards to the first operation that does not wait for another.
    while head.state.status == "queued" or queue.is_blocked(records, head):
        head = records.require_operation(head.state.after)
    affected = list(queue.starting_at(records, head.state.id))
    if resumes and head.state.status != "running":
        affected += _operations_aborted_by(head.state.kind, head.hosts, coordinator)
        # The hosts keep the ignored checks, as after a join with them.
        may_ignore_checks = "ignoredChecks" in OPERATOR_TYPES.get(head.state.kind, ())
        if request.ignored_checks and not may_ignore_checks and _any_privileged(head.hosts, records):
            return False
    return _operator_may_manage(affected, records)


def _operator_may_create_token(request: Any, records: Records) -> bool:
    if request.role != WORKER or _labels_need_admin(request.labels, records):
        return False
    if pool_needs_admin(request.pool, records):
        return False
    given_fields = {field.name for field, _ in request.ListFields()}
    return given_fields <= _OPERATOR_TOKEN_FIELDS


def _operator_may_delete_token(request: Any, records: Records) -> bool:
    token_id = request.id.partition(".")[0]  # the request may have the whole token, ID.SECRET
    token = records.token(token_id)
    if token is None:
        return True
    if token.role != WORKER or _is_privileged(token.host, records) or pool_needs_admin(token.pool, records):
        return False
    return not _labels_need_admin(token.labels, records)


def role_for_operation(kind: str, arguments: Mapping[str, Any], records: Records) -> OperatorRole:
    """Return the lowest role that may start, resume or abort an operation. `arguments` are as journalled."""
    if kind not in OPERATOR_TYPES:
        return "admin"
    # Any argument that is not listed for operators needs admin.
    unlisted_arguments = set(arguments) - _ROLLOUT - set(OPERATOR_TYPES[kind])
    if unlisted_arguments:
        return "admin"
    if _has_custom_gate_command(arguments, records):  # it runs on the coordinator's host
        return "admin"
    if kind == "upgrade-component" and arguments.get("component") == "containerd":  # not from a bundle
        return "admin"
    changed_labels = arguments.get("change", {}).get("labels", {})
    if _labels_need_admin(changed_labels, records, arguments.get("host")):
        return "admin"
    if _targets_privileged_host(kind, arguments, records):
        return "admin"
    # An upgrade drains the trusted hosts too.
    if "upgrade" in kind and _is_destructive_drain(arguments.get("drain", {})):
        return "admin"
    return "operator"


def _targets_privileged_host(kind: str, arguments: Mapping[str, Any], records: Records) -> bool:
    """Return whether the operation acts on a privileged host. Moving the virtual IP to one does not count."""
    if kind != "vip-move" and "host" in arguments and _is_privileged(arguments["host"], records):
        return True
    if kind == "reboot":
        return bool(arguments.get("all")) or _any_privileged(arguments.get("hosts", ()), records)
    return False


def _has_custom_gate_command(arguments: Mapping[str, Any], records: Records) -> bool:
    """Return whether the gate has a command other than the one that an admin gave to the reboot schedule."""
    gate = arguments.get("gate", {})
    if not gate.get("command"):
        return False
    record = records.cluster()
    if gate.get("script") or not arguments.get("scheduled") or record is None:
        return True
    return bool(gate["command"] != list(record.cluster.reboot_schedule.gate_command))


def _is_destructive_drain(drain: Mapping[str, Any]) -> bool:
    """Return whether a drain with these settings loses data or overrides a PodDisruptionBudget."""
    return drain.get("onTimeout") == "delete" or any(drain.get(setting) for setting in _FORCED_DRAIN)


def _operations_aborted_by(
    kind: str,
    hosts: Iterable[str],
    coordinator: Coordinator,
    preempts: Callable[[OperationRecord, Coordinator], bool] = lambda *_: False,
) -> list[OperationRecord]:
    """Return the running operations that are aborted when an operation of this kind starts or resumes on `hosts`."""
    kinds = operation_types(installed_features(coordinator))
    aborted = []
    for operation in coordinator.records.operations():
        if operation.state.status != "running":
            continue
        shares_host = not set(operation.hosts).isdisjoint(hosts)
        is_preempted = preempts(operation, coordinator)
        if is_preempted or interruption(kinds, operation.state.kind, kind, same_host=shares_host) == "interrupt":
            aborted.append(operation)
    return aborted


def _operator_may_manage(operations: Iterable[OperationRecord], records: Records) -> bool:
    """Return whether the role "operator" may abort and resume these. Answers to kfctl's questions do not count."""
    return all(
        role_for_operation(record.state.kind, journal.without_consent(record.arguments), records) == "operator"
        for record in operations
    )


def _any_privileged(names: Iterable[str], records: Records) -> bool:
    return any(_is_privileged(name, records) for name in names)


def _is_privileged(name: str, records: Records) -> bool:
    """Return whether a host is a control plane, runs the coordinator, or is reserved for trusted pods."""
    host = records.host(name)
    if host is None:
        return False
    runs_coordinator = host.address == records.settings().address
    return host.role != WORKER or runs_coordinator or any(map(is_privileged_label, host.node_labels))


def _labels_need_admin(labels: Mapping[str, str | None], records: Records, host_name: str | None = None) -> bool:
    """Return whether these labels can give a host trusted pods or a BGP password. The value None removes a label."""
    if not labels:
        return False
    if any(map(is_privileged_label, labels)):
        return True
    record = records.cluster()
    if record is None:
        return False
    bgp_settings = [record.cluster.bgp]
    host = records.host(host_name) if host_name else None
    if host is not None:  # it may be ahead of the cluster in a rollout
        bgp_settings.append(cluster_of(record.cluster, host).bgp)
    for settings in bgp_settings:
        if any(bgp.reveals_password(settings, key, value) for key, value in labels.items()):
            return True
    return False


def pool_needs_admin(name: str, records: Records) -> bool:
    """Return whether only an admin's token may admit hosts to a pool. False for an unknown pool, and for "".

    The settings in an unfinished operation count too, because it gives them to the hosts that join meanwhile.
    """
    record = records.cluster()
    if not name or record is None:
        return False
    pools = list(record.cluster.node_pools)
    for operation in records.operations():
        if operation.state.kind == "configure" and operation.state.status not in ("succeeded", "aborted"):
            pools += msgspec.convert(operation.arguments.get("nodePools") or (), list[NodePool])
    return any(_is_privileged_pool(pool, record.cluster) for pool in pools if pool.name == name)


def _is_privileged_pool(pool: NodePool, cluster: Cluster) -> bool:
    """Return whether a pool gives its hosts files, credentials or trusted pods that other workers do not get."""
    if pool.files or any(map(is_privileged_label, pool.labels)):
        return True
    # A worker also gets the files of the cluster that its kubelet's settings name.
    if files_for(with_pool(cluster, pool), WORKER) != files_for(cluster, WORKER):
        return True
    return has_secret(pool.kubelet) or has_secret(pool.kubelet_extra_args)


def is_privileged_label(key: str) -> bool:
    """Return whether pods select this label to run only on trusted nodes."""
    return key in (ROLE_KEY, FORMER_ROLE_KEY) or key.partition("/")[0].endswith("node-restriction.kubernetes.io")
