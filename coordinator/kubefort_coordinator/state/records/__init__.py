"""The coordinator's record: its documents, and typed access to them."""

from kubefort_coordinator.state.records.access import Records
from kubefort_coordinator.state.records.documents import (
    SNAPSHOT_SUFFIX,
    Before,
    ClusterRecord,
    Cordon,
    HostRecord,
    Marks,
    Moving,
    OperationRecord,
    OperatorRecord,
    RequestRecord,
    Rotation,
    Settings,
    SnapshotRecord,
    TokenRecord,
    UpgradeRecord,
)

__all__ = [
    "SNAPSHOT_SUFFIX",
    "Before",
    "ClusterRecord",
    "Cordon",
    "HostRecord",
    "Marks",
    "Moving",
    "OperationRecord",
    "OperatorRecord",
    "Records",
    "RequestRecord",
    "Rotation",
    "Settings",
    "SnapshotRecord",
    "TokenRecord",
    "UpgradeRecord",
]
