"""The accept-etcd-data operation: continue with the older or other data that etcd has come back with."""

from dataclasses import dataclass
from typing import ClassVar

from kubefort.model.operations.etcd_operation import AcceptEtcdDataArguments

from kubefort_coordinator.core.context import Coordinator
from kubefort_coordinator.core.engine.operation import Admission, OperationType, Preview, Resumption, Risk
from kubefort_coordinator.core.engine.phase import DONE, Outcome, Phase
from kubefort_coordinator.core.state.records.documents import OperationRecord
from kubefort_coordinator.lifecycle.backups import etcd_data
from kubefort_coordinator.lifecycle.join.nodes import RegisterNodes
from kubefort_coordinator.lifecycle.objects.phases import ApplyCoreComponents, ApplyObjects
from kubefort_coordinator.lifecycle.restore.etcd import accept_data, after_snapshot


@dataclass(frozen=True)
class AcceptData(Phase):
    """Take etcd's data for the cluster's, and restart the kubelets, which have cached newer objects."""

    name: ClassVar[str] = "accept-data"
    title: ClassVar[str] = "Accept the data in etcd, and restart the kubelets"

    async def run(self, coordinator: Coordinator) -> Outcome:
        accept_data(coordinator)
        return DONE


def _phases(arguments: AcceptEtcdDataArguments, coordinator: Coordinator) -> tuple[Phase, ...]:
    return (
        AcceptData(),
        ApplyObjects(is_repair=True),
        ApplyCoreComponents(is_repair=True),
        RegisterNodes(hosts=arguments.hosts, is_repair=True),
        *after_snapshot(coordinator),
    )


def _resolve(_: AcceptEtcdDataArguments, coordinator: Coordinator) -> AcceptEtcdDataArguments:
    """Limit the operation to the hosts that are connected and not paused, so that it waits for no others."""
    names = (host.name for host in coordinator.hosts.members() if not coordinator.hosts.is_paused(host.name))
    return AcceptEtcdDataArguments(tuple(name for name in names if coordinator.sessions.session(name).connections))


def _warnings(_: AcceptEtcdDataArguments, coordinator: Coordinator) -> tuple[str, ...]:
    problem = coordinator.records.require_cluster().data_problem
    return (f"{problem}; new snapshots of this data will expire all other snapshots",) if problem else ()


def _resume_risk(stopped: OperationRecord, _: Coordinator) -> Risk:
    """Allow a resume only after the first phase, AcceptData, which would accept whatever data etcd has by now."""
    has_accepted = stopped.state.phases[0].status == "done"
    return "none" if has_accepted else "refused"


OPERATION_TYPE: OperationType[AcceptEtcdDataArguments] = OperationType(
    name="accept-etcd-data",
    arguments=AcceptEtcdDataArguments,
    title=lambda _: "Accept the data in etcd",
    phases=_phases,
    admission=Admission(
        refresh_state=etcd_data.watch,
        resolve=_resolve,
        is_satisfied=lambda _, coordinator: not coordinator.records.require_bootstrapped_cluster().data_problem,
    ),
    preview=Preview(warnings=_warnings),
    resumption=Resumption(risk=_resume_risk),
)
