"""Store: from one coordinator to one on each control-plane host, and back."""

from __future__ import annotations

from kubefort.errors import Refused
from kubefort.model.cluster import StoreKind
from kubefort.model.operation import StoreArguments

from kubefort_coordinator.context import Coordinator
from kubefort_coordinator.engine.operation import Kind
from kubefort_coordinator.engine.phase import Phase
from kubefort_coordinator.operations.ha.store_phases import MigrateStore, StartCoordinators


def phases(to: StoreKind) -> tuple[Phase, ...]:
    return (*((StartCoordinators(),) if to == "etcd" else ()), MigrateStore(to=to))


def require_three_control_planes(control_planes: int) -> None:
    if control_planes < 3:
        raise Refused(
            f"store etcd needs three control-plane hosts, not {control_planes}: of fewer, none may fail",
            "let more join, then `kfctl coordinator store etcd`",
        )


def require_sqlite_store(coordinator: Coordinator, why: str) -> None:
    """Raises Refused where the record lies in etcd."""
    if coordinator.store_kind == "etcd":
        raise Refused(
            f"not while the coordinators' record is in etcd: {why}",
            "`kfctl coordinator store sqlite` before, and `kfctl coordinator store etcd` afterwards",
        )


def check(arguments: StoreArguments, coordinator: Coordinator) -> None:
    coordinator.records.require_bootstrapped_cluster()
    if arguments.to == "etcd":
        planes, own = coordinator.hosts.control_planes("node"), coordinator.records.settings().address
        require_three_control_planes(len(planes))
        if own not in [host.address for host in planes]:
            raise Refused(f"the coordinator, at {own}, is on no control-plane host", "see `kfctl coordinator restore`")


def begin(arguments: StoreArguments, coordinator: Coordinator) -> None:
    """A record that was taken out of etcd by force, or restored, does not go on in the log that it had."""
    if coordinator.store_kind == "sqlite" and arguments.to == "etcd":
        coordinator.publisher.update_cluster(store_epoch=0)


KIND = Kind(
    name="store",
    arguments=StoreArguments,
    title=lambda arguments: f"Keep the coordinator's record in {arguments.to}",
    hosts=lambda arguments: (),
    phases=lambda arguments, _: phases(arguments.to),
    check=check,
    begin=begin,
)
