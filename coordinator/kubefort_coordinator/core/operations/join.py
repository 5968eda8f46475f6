"""The join operation: add a host to a running cluster."""

from __future__ import annotations

from kubefort.model.operations.operation import JoinArguments
from kubefort.model.settings.cluster import CONTROL_PLANE

from kubefort_coordinator.core import feature, hooks
from kubefort_coordinator.core.checks import replication
from kubefort_coordinator.core.context import Coordinator
from kubefort_coordinator.core.engine import concurrency
from kubefort_coordinator.core.engine.operation import Admission, OperationType, Precedence, Preview
from kubefort_coordinator.core.engine.phase import Phase
from kubefort_coordinator.core.phases.control_plane import JoinEtcd, StartControlPlane
from kubefort_coordinator.core.phases.hosts import PrepareHosts
from kubefort_coordinator.core.phases.nodes import RegisterNode, RegisterNodes, StartNodes
from kubefort_coordinator.core.phases.objects import ApplyObjects
from kubefort_coordinator.core.state.records.documents import OperationRecord

YIELDS_AFTER_S = 300.0
"""Seconds from its first start for which a worker's join can keep an upgrade or a rollout from starting."""


def phases(arguments: JoinArguments, coordinator: Coordinator) -> tuple[Phase, ...]:
    host = arguments.host
    record = coordinator.records.cluster()
    if coordinator.records.require_host(host).role == CONTROL_PLANE:
        member = () if coordinator.records.require_cluster().cluster.external_etcd else (JoinEtcd(host),)
        start: tuple[Phase, ...] = (RegisterNode(host), *member, StartControlPlane(host))
        finish: tuple[Phase, ...] = (ApplyObjects(is_repair=True),)  # the host may replace a lost one
    else:
        start = ()
        finish = ()
    return (
        *feature.phases(coordinator, hooks.BeforeJoin(host)),
        PrepareHosts(hosts=(host,)),
        *start,
        StartNodes(hosts=(host,)),
        RegisterNodes(hosts=(host,)),
        *finish,
        *feature.phases(coordinator, hooks.Verify(record.cluster if record else None, (host,), joining=True)),
    )


def check(arguments: JoinArguments, coordinator: Coordinator) -> None:
    """Raise Refused if the host is unknown, or no cluster exists or is being bootstrapped."""
    coordinator.records.require_host(arguments.host)
    running = [each.state.kind for each in coordinator.records.running()]
    if "bootstrap" not in running:
        coordinator.records.require_bootstrapped_cluster()


def warnings(arguments: JoinArguments, coordinator: Coordinator) -> tuple[str, ...]:
    record = coordinator.records.cluster()
    planes = coordinator.hosts.control_planes("enrolled")
    if record is None or arguments.host not in [plane.name for plane in planes]:
        return ()
    return tuple(replication.warnings(record.cluster, {plane.address: plane.name for plane in planes}))


def preemptible(running: OperationRecord, coordinator: Coordinator) -> bool:
    """Return whether a worker has had its time. It decides itself how long its join takes, and when that resumes."""
    age_s = abs(coordinator.clock() - running.state.created)  # the clock may have been set back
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
