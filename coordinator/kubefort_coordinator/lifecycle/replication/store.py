"""The store operation: switch between one coordinator (SQLite) and one on each control-plane host (etcd)."""

from kubefort.errors import Refused
from kubefort.model.hosts.coordinators import MIN_CONTROL_PLANES
from kubefort.model.operations.operation import StoreArguments
from kubefort.model.settings.cluster import StoreSetting

from kubefort_coordinator.core import coordinators as replication
from kubefort_coordinator.core.context import Coordinator
from kubefort_coordinator.core.engine import concurrency
from kubefort_coordinator.core.engine.operation import Admission, Lifecycle, OperationType
from kubefort_coordinator.core.engine.phase import Phase
from kubefort_coordinator.lifecycle.replication.store_phases import (
    ChooseStoreAutomatically,
    LeaveEtcd,
    MigrateStore,
    ReturnToEtcd,
    StartCoordinators,
)


def phases(to: StoreSetting) -> tuple[Phase, ...]:
    if to == "auto":
        return (ChooseStoreAutomatically(),)
    if to == "etcd":
        return (StartCoordinators(), MigrateStore(to=to))
    return (MigrateStore(to=to),)


def with_single_coordinator(coordinator: Coordinator, *work: Phase) -> tuple[Phase, ...]:
    """Return `work`, which needs a single coordinator, between the phases that leave etcd and return to it.

    The operation must list LeaveEtcd in `repeated_phases`, because a controller returns to etcd after it has stopped.
    """
    if not replication.wanted(coordinator):
        return work
    return (LeaveEtcd(), *work, ReturnToEtcd())


def require_three_control_planes(control_planes: int) -> None:
    if control_planes < MIN_CONTROL_PLANES:
        raise Refused(
            f"the etcd store needs at least 3 control-plane hosts to tolerate a failure (found {control_planes})",
            "join more control-plane hosts, then set `store: etcd` again",
        )


def check(arguments: StoreArguments, coordinator: Coordinator) -> None:
    """Raise Refused if there is no cluster, or if it cannot move its coordinator state to etcd as requested."""
    coordinator.records.require_bootstrapped_cluster()
    if arguments.to == "etcd":
        control_planes = coordinator.hosts.control_planes("node")
        coordinator_address = coordinator.records.settings().address
        require_three_control_planes(len(control_planes))
        if coordinator.records.are_operators_unconfirmed():
            raise Refused("the restored operators have not been confirmed", "run `kfctl restore` first")
        if coordinator_address not in [host.address for host in control_planes]:
            raise Refused(
                f"the coordinator at {coordinator_address} does not run on a control-plane host",
                "to move it, run `kfctl backup`, stop it, and run `kfctl restore BACKUP` on a control-plane host",
            )


def begin(arguments: StoreArguments, coordinator: Coordinator) -> None:
    """Reset the epoch: state that was restored, or taken out of etcd by force, must not continue its old log."""
    if coordinator.store_kind == "sqlite" and arguments.to == "etcd":
        coordinator.publisher.update_cluster(store_epoch=0)


OPERATION_TYPE: OperationType[StoreArguments] = OperationType(
    name="store",
    arguments=StoreArguments,
    title=lambda arguments: (
        "Choose the store automatically" if arguments.to == "auto" else f"Move the coordinator state to {arguments.to}"
    ),
    phases=lambda arguments, _: phases(arguments.to),
    needs=concurrency.ROLLING,
    admission=Admission(check=check),
    lifecycle=Lifecycle(on_begin=begin),
)
