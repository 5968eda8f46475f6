"""The join operation: add a host to a running cluster."""

from kubefort.model.operations.operation import JoinArguments
from kubefort.model.settings.cluster import CONTROL_PLANE

from kubefort_coordinator.core import coordinators as replication
from kubefort_coordinator.core import feature, hooks
from kubefort_coordinator.core.context import Coordinator
from kubefort_coordinator.core.engine import concurrency
from kubefort_coordinator.core.engine.operation import Admission, OperationType, Precedence, Preview
from kubefort_coordinator.core.engine.phase import Phase
from kubefort_coordinator.core.state.records.documents import OperationRecord
from kubefort_coordinator.lifecycle.join.control_plane import JoinEtcd, StartControlPlane
from kubefort_coordinator.lifecycle.join.hosts import PrepareHosts
from kubefort_coordinator.lifecycle.join.nodes import RegisterNode, RegisterNodes, StartNodes
from kubefort_coordinator.lifecycle.objects.phases import ApplyObjects

YIELDS_AFTER_S = 300.0
"""Seconds from its first start for which a worker's join can keep an upgrade or a rollout from starting."""


def phases(arguments: JoinArguments, coordinator: Coordinator) -> tuple[Phase, ...]:
    """Return the phases of a join, in order."""
    host = arguments.host
    is_control_plane = coordinator.records.require_host(host).role == CONTROL_PLANE
    needs_etcd_member = is_control_plane and not coordinator.records.require_cluster().cluster.external_etcd
    record = coordinator.records.cluster()
    cluster = record.cluster if record else None

    sequence = list(feature.phases(coordinator, hooks.BeforeJoin(host)))
    sequence.append(PrepareHosts(hosts=(host,)))
    if is_control_plane:
        sequence.append(RegisterNode(host))
        if needs_etcd_member:
            sequence.append(JoinEtcd(host))
        sequence.append(StartControlPlane(host))
    sequence.append(StartNodes(hosts=(host,), early=True))
    sequence.append(RegisterNodes(hosts=(host,)))
    if is_control_plane:
        # This is a repair, because the host may replace a lost one.
        sequence.append(ApplyObjects(is_repair=True))
    sequence += feature.phases(coordinator, hooks.Verify(cluster, (host,), joining=True))
    return tuple(sequence)


def check(arguments: JoinArguments, coordinator: Coordinator) -> None:
    """Raise Refused if the host is unknown, or if a cluster neither exists nor is being bootstrapped."""
    coordinator.records.require_host(arguments.host)
    is_bootstrapping = any(operation.state.kind == "bootstrap" for operation in coordinator.records.running())
    if not is_bootstrapping:
        coordinator.records.require_bootstrapped_cluster()


def warnings(arguments: JoinArguments, coordinator: Coordinator) -> tuple[str, ...]:
    """Return the warnings about how the control-plane hosts replicate the cluster, if the host is one of them."""
    record = coordinator.records.cluster()
    planes = coordinator.hosts.control_planes("enrolled")
    if record is None or arguments.host not in [plane.name for plane in planes]:
        return ()
    return tuple(replication.warnings(record.cluster, {plane.address: plane.name for plane in planes}))


def preemptible(running: OperationRecord, coordinator: Coordinator) -> bool:
    """Return whether a worker's join has run so long that another operation may abort it.

    The worker itself decides how long its join takes and when it resumes, so the time counts from the first start.
    """
    # The clock may have been set back.
    age_s = abs(coordinator.clock() - running.state.created)
    return coordinator.hosts.is_worker_join(running) and age_s > YIELDS_AFTER_S


OPERATION_TYPE: OperationType[JoinArguments] = OperationType(
    name="join",
    arguments=JoinArguments,
    title=lambda arguments: f"Join {arguments.host}",
    phases=phases,
    hosts=lambda arguments: (arguments.host,),
    needs=concurrency.JOIN,
    admission=Admission(check=check),
    preview=Preview(warnings=warnings),
    precedence=Precedence(is_preemptible=preemptible),
)
