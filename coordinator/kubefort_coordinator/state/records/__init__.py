"""The coordinator state: its record types, and typed access to them."""

from kubefort_coordinator.state.records.access import Records
from kubefort_coordinator.state.records.documents import (
    SNAPSHOT_SUFFIX,
    Attempt,
    ClusterRecord,
    Cordon,
    CSRRecord,
    FleetCARecord,
    HealthBaseline,
    HostRecord,
    LabelsAndTaints,
    NodeUpgradeState,
    OperationRecord,
    OperatorRecord,
    Rotation,
    Settings,
    SnapshotRecord,
    TokenRecord,
    UpgradeRecord,
)

__all__ = [
    "SNAPSHOT_SUFFIX",
    "Attempt",
    "CSRRecord",
    "ClusterRecord",
    "Cordon",
    "FleetCARecord",
    "HealthBaseline",
    "HostRecord",
    "LabelsAndTaints",
    "NodeUpgradeState",
    "OperationRecord",
    "OperatorRecord",
    "Records",
    "Rotation",
    "Settings",
    "SnapshotRecord",
    "TokenRecord",
    "UpgradeRecord",
]
