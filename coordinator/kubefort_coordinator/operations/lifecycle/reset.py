"""The reset operation: remove a host from the cluster and clean it up, optionally draining it first."""

from __future__ import annotations

import msgspec
from kubefort.config.validation import check_host_name
from kubefort.errors import Refused
from kubefort.kubeadm.addresses import split_endpoint
from kubefort.model.cluster import CONTROL_PLANE
from kubefort.model.operation import ResetArguments
from kubefort.system.paths import SNAPSHOTS

from kubefort_coordinator.clients.etcd.quorum import fault_tolerance_warning, quorum
from kubefort_coordinator.cluster import snapshots, vip
from kubefort_coordinator.context import Coordinator
from kubefort_coordinator.desired.load_balancers import balanced
from kubefort_coordinator.engine.operation import OperationType
from kubefort_coordinator.engine.phase import Phase
from kubefort_coordinator.operations.ha.store import require_sqlite_store
from kubefort_coordinator.operations.lifecycle.reset_phases import (
    FORCE,
    DeleteHost,
    DeleteNode,
    DrainHost,
    RemoveEtcdMember,
    ResetHost,
)
from kubefort_coordinator.phases.objects import ApplyObjects
from kubefort_coordinator.phases.shift_traffic import DrainApiServer
from kubefort_coordinator.state.records import HostRecord, OperationRecord
from kubefort_coordinator.util.text import format_names

ROLLOUTS = (
    *("upgrade", "upgrade-component", "self-upgrade", "convert", "restart", "configure", "load-balancer"),
    *("renew", "rotate", "rotate-fleet-ca", "store", "reboot", "addons", "repair-addons"),
)
"""The kinds of operation in the rows "upgrade" and "rolling" of the concurrency table."""


def phases(arguments: ResetArguments, coordinator: Coordinator) -> tuple[Phase, ...]:
    host, force = arguments.host, arguments.force
    gone = force or bool(arguments.successor)
    return (
        *((DrainHost(host, arguments.drain, force),) if arguments.drain is not None else ()),
        *((DrainApiServer(host),) if balanced(coordinator.records.cluster()) and not gone else ()),
        RemoveEtcdMember(host, force),
        ResetHost(host, gone),
        DeleteNode(host),
        *((ApplyObjects(),) if _cluster_remains(host, coordinator) else ()),
        DeleteHost(host, arguments.successor),
    )


def _cluster_remains(name: str, coordinator: Coordinator) -> bool:
    """Return whether other API servers remain, whose objects may name the host. Deleting it keeps the result."""
    record = coordinator.records.cluster()
    others = any(each.name != name for each in coordinator.hosts.control_planes())
    return record is not None and record.bootstrapped and others


def check(arguments: ResetArguments, coordinator: Coordinator) -> None:
    """Raise Refused if the host is unknown or the last of its role, if its address is the API endpoint of the other
    hosts, or if etcd could not tolerate another failure without it."""
    host = coordinator.records.require_host(arguments.host)
    if host.adopted and not host.joined and not arguments.force:
        raise Refused(
            f"cannot reset {host.name}: it is still managed by kubeadm, and would be removed from that cluster",
            "to abandon the adoption, run `systemctl disable --now kubefort-agent kubefort-coordinator` on each host",
        )
    if coordinator.hosts.control_planes() == [host]:
        require_sqlite_store(coordinator, f"{host.name} runs the last coordinator")
    if arguments.successor:
        _check_successor(host, arguments.successor, coordinator)
    if arguments.drain is not None:
        _check_last(host, coordinator, force=arguments.force)
    if not arguments.force:
        _check_etcd(host, coordinator)
        _check_snapshots(host, coordinator)
    record = coordinator.records.cluster()
    others = any(each.name != host.name for each in coordinator.hosts.members())
    if record is None or arguments.force or not others or not record.cluster.endpoint:
        return
    if split_endpoint(record.cluster.endpoint)[0] == host.address:
        raise Refused(
            f"cannot reset {host.name}: the other hosts use its address {host.address} as the API endpoint",
            "reset the other hosts first, or pass --force",
        )


def _check_etcd(host: HostRecord, coordinator: Coordinator) -> None:
    """Refuse early, from the stored state, so that no operation is started. RemoveEtcdMember queries etcd itself."""
    rest = [each for each in coordinator.hosts.control_planes("etcd") if each.name != host.name]
    session = coordinator.sessions.session(host.name)
    condition = session.status.condition("etcd") if session.status and session.connections else None
    unhealthy = condition is None or condition.failed
    if host.etcd is None or not rest or unhealthy or len(rest) > quorum(len(rest)):
        return
    raise Refused(fault_tolerance_warning(host.name, len(rest), len(rest)), FORCE.format(host.name))


def _check_snapshots(host: HostRecord, coordinator: Coordinator) -> None:
    if names := snapshots.only_on(coordinator, host):
        raise Refused(
            f"cannot reset {host.name}: it has the only copy of the etcd snapshot {format_names(names)}",
            f"copy each from {SNAPSHOTS} and run `kfctl etcd snapshot add FILE`; "
            f"to delete them instead, run `kfctl reset {host.name} --force`",
        )


def _check_successor(host: HostRecord, successor: str, coordinator: Coordinator) -> None:
    check_host_name(successor)
    if coordinator.sessions.session(host.name).connections:
        raise Refused(
            f"cannot replace {host.name}: its agent is still connected",
            f"join {successor}, then run `kfctl node remove {host.name}`, which drains the node first",
        )
    if coordinator.records.host(successor) is not None:
        raise Refused(
            f"{successor} has already joined and has its own labels and taints",
            f"run `kfctl node remove {host.name} --force`, then `kfctl node label {successor} ...`",
        )


def _check_last(host: HostRecord, coordinator: Coordinator, *, force: bool) -> None:
    """Refuse to remove the last control-plane host or worker. Only `kfctl reset` tears down a cluster."""
    others = [each for each in coordinator.hosts.members() if each.name != host.name]
    if host.joined and not any(each.role == CONTROL_PLANE for each in others):
        raise Refused(
            f"cannot remove {host.name}: it is the last control-plane host",
            f"join another one first; to delete the cluster, run `kfctl reset` for each host, {host.name} last",
        )
    if host.joined and host.role not in {CONTROL_PLANE, *(each.role for each in others)} and not force:
        raise Refused(
            f"cannot remove {host.name}: it is the last worker, and only pods that tolerate the control-plane taint "
            "could be scheduled",
            f"join another worker first, or run `kfctl node remove {host.name} --force` to remove it anyway",
        )


def _is_immediate(arguments: ResetArguments) -> bool:
    return arguments.force and arguments.drain is None


def preempts(arguments: ResetArguments, running: OperationRecord) -> bool:
    """Return whether the reset aborts a rollout. Any host can stall one, which must not prevent its removal."""
    return _is_immediate(arguments) and running.state.kind in ROLLOUTS


def skips_queue(own: OperationRecord, ahead: OperationRecord) -> bool:
    """Return whether the reset starts at once. It waits for a restore, which would bring back the deleted Node."""
    return _is_immediate(msgspec.convert(own.arguments, ResetArguments)) and ahead.state.kind != "etcd-restore"


def warnings(arguments: ResetArguments, coordinator: Coordinator) -> tuple[str, ...]:
    return tuple(
        f"the reset aborts {each.state.id} ({each.state.title}); to finish that, run its command again afterwards"
        for each in coordinator.records.operations()
        if each.state.status == "running" and preempts(arguments, each)
    )


def begin(arguments: ResetArguments, coordinator: Coordinator) -> None:
    """Take away the host's access at once if the reset is forced, even if the operation has to queue."""
    if _is_immediate(arguments):
        coordinator.publisher.update_host(arguments.host, leaving=True)


def ended(coordinator: Coordinator) -> None:
    """Give a host its access back if its reset has stopped early, for example because etcd would lose quorum."""
    vip.clear_preferences(coordinator)
    running = [each for each in coordinator.records.operations() if each.state.status == "running"]
    for host in coordinator.records.hosts():
        if host.leaving and not any(each.state.kind == "reset" and host.name in each.hosts for each in running):
            coordinator.publisher.update_host(host.name, leaving=False)


def title(arguments: ResetArguments) -> str:
    if arguments.successor:
        return f"Replace {arguments.host} with {arguments.successor}"
    return f"{'Reset' if arguments.drain is None else 'Remove'} {arguments.host}"


OPERATION_TYPE = OperationType(
    name="reset",
    arguments=ResetArguments,
    title=title,
    hosts=lambda arguments: (arguments.host,),
    phases=phases,
    check=check,
    begin=begin,
    preempts=preempts,
    skips_queue=skips_queue,
    ended=ended,
    warnings=warnings,
)
