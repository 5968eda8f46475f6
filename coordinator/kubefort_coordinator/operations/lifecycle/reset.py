"""Reset: one host leaves, and nothing of ours stays on it; as an operator asks for it, its pods go before."""

from __future__ import annotations

from kubefort.config.validation import check_host_name
from kubefort.errors import Refused
from kubefort.kubeadm.addresses import split_endpoint
from kubefort.model.cluster import CONTROL_PLANE
from kubefort.model.operation import ResetArguments

from kubefort_coordinator.clients.etcd.quorum import fault_tolerance_warning, quorum
from kubefort_coordinator.cluster import vip
from kubefort_coordinator.context import Coordinator
from kubefort_coordinator.desired.load_balancers import balanced
from kubefort_coordinator.engine.operation import Kind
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
from kubefort_coordinator.state.records import HostRecord


def phases(arguments: ResetArguments, coordinator: Coordinator) -> tuple[Phase, ...]:
    host, force = arguments.host, arguments.force
    gone = force or bool(arguments.successor)
    return (
        *((DrainHost(host, arguments.drain, force),) if arguments.drain is not None else ()),
        *((DrainApiServer(host),) if balanced(coordinator.records.cluster()) and not gone else ()),
        RemoveEtcdMember(host, force),
        ResetHost(host, gone),
        DeleteNode(host),
        *((ApplyObjects(),) if _leaves_a_cluster(host, coordinator) else ()),
        DeleteHost(host, arguments.successor),
    )


def _leaves_a_cluster(name: str, coordinator: Coordinator) -> bool:
    """Whether there are API servers without the host, whose objects may name it. As true when it is forgotten."""
    record = coordinator.records.cluster()
    others = any(each.name != name for each in coordinator.hosts.control_planes())
    return record is not None and record.bootstrapped and others


def check(arguments: ResetArguments, coordinator: Coordinator) -> None:
    """Raises Refused where there is no such host, where the others reach the API by its address, where etcd would
    survive no other loss, or where the host is the last of its kind."""
    host = coordinator.records.require_host(arguments.host)
    if host.adopted and not host.joined and not arguments.force:
        raise Refused(
            f"{host.name} is still kubeadm's, and a reset would take it out of that cluster",
            "to give up adopting, on each host: `systemctl disable --now kubefort-agent kubefort-coordinator`",
        )
    if coordinator.hosts.control_planes() == [host]:
        require_sqlite_store(coordinator, f"{host.name} has the last coordinator")
    if arguments.successor:
        _check_successor(host, arguments.successor, coordinator)
    if arguments.drain is not None:
        _check_last(host, coordinator, force=arguments.force)
    if not arguments.force:
        _check_etcd(host, coordinator)
    record = coordinator.records.cluster()
    others = any(each.name != host.name for each in coordinator.hosts.members())
    if record is None or arguments.force or not others or not record.cluster.endpoint:
        return
    if split_endpoint(record.cluster.endpoint)[0] == host.address:
        raise Refused(
            f"{host.address}, the address of {host.name}, is the endpoint by which the other hosts reach the API",
            "reset the others first, or use --force",
        )


def _check_etcd(host: HostRecord, coordinator: Coordinator) -> None:
    """A first look by the record, so that what is refused is not even begun; LeaveEtcd asks etcd itself."""
    rest = [each for each in coordinator.hosts.control_planes("etcd") if each.name != host.name]
    session = coordinator.sessions.session(host.name)
    condition = session.status.condition("etcd") if session.status and session.connections else None
    sick = condition is None or not condition.ok
    if host.etcd is None or not rest or sick or len(rest) > quorum(len(rest)):
        return
    raise Refused(fault_tolerance_warning(host.name, len(rest), len(rest)), FORCE.format(host.name))


def _check_successor(host: HostRecord, successor: str, coordinator: Coordinator) -> None:
    check_host_name(successor)
    if coordinator.sessions.session(host.name).connections:
        raise Refused(
            f"{host.name} is alive: its agent is connected",
            f"let {successor} join, then `kfctl node remove {host.name}`, which moves its pods before",
        )
    if coordinator.records.host(successor) is not None:
        raise Refused(
            f"{successor} has joined already, and has labels and taints of its own",
            f"`kfctl node remove {host.name} --force`, then `kfctl node label {successor} ...`",
        )


def _check_last(host: HostRecord, coordinator: Coordinator, *, force: bool) -> None:
    """The pods of the host need another one, and the cluster a control plane: only `kfctl reset` ends a cluster."""
    others = [each for each in coordinator.hosts.members() if each.name != host.name]
    if host.joined and not any(each.role == CONTROL_PLANE for each in others):
        raise Refused(
            f"{host.name} is the last control plane: without it there is no cluster",
            f"let another one join first; to end the cluster, `kfctl reset` each host, {host.name} last",
        )
    if host.joined and host.role not in {CONTROL_PLANE, *(each.role for each in others)} and not force:
        raise Refused(
            f"{host.name} is the last worker: pods that tolerate no control plane would run nowhere",
            f"let another worker join first, or accept that: `kfctl node remove {host.name} --force`",
        )


def title(arguments: ResetArguments) -> str:
    if arguments.successor:
        return f"Replace {arguments.host} with {arguments.successor}"
    return f"{'Reset' if arguments.drain is None else 'Remove'} {arguments.host}"


KIND = Kind(
    name="reset",
    arguments=ResetArguments,
    title=title,
    hosts=lambda arguments: (arguments.host,),
    phases=phases,
    check=check,
    ended=vip.clear_preferences,
)
