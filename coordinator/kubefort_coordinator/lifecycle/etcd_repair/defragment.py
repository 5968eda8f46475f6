"""The defragment operation: compact etcd, defragment one member at a time, and clear the NOSPACE alarm."""

from kubefort.model.operations.etcd_operation import DefragmentEtcdArguments

from kubefort_coordinator.core.context import Coordinator
from kubefort_coordinator.core.engine.operation import Admission, OperationType, Resumption
from kubefort_coordinator.lifecycle.etcd_repair.defragment_phases import ClearAlarm, CompactEtcd, DefragmentEtcd


def check(_: DefragmentEtcdArguments, coordinator: Coordinator) -> None:
    """Raise Refused if there is no cluster with stacked etcd."""
    coordinator.records.require_stacked_etcd()


OPERATION_TYPE: OperationType[DefragmentEtcdArguments] = OperationType(
    name="defragment-etcd",
    arguments=DefragmentEtcdArguments,
    title=lambda arguments: "Defragment etcd",
    phases=lambda arguments, coordinator: (CompactEtcd(), DefragmentEtcd(), ClearAlarm()),
    admission=Admission(check=check),
    # What a stopped operation has repaired may be broken again.
    resumption=Resumption(by_same_request=lambda stopped, coordinator: False),
)
