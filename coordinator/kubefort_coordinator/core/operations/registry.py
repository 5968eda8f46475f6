"""The kinds of operation and the planners: those of the core, and those of its features."""

from collections.abc import Iterable, Mapping
from typing import Any

from kubefort_coordinator.core.engine.operation import Kinds, OperationType
from kubefort_coordinator.core.engine.planner import Planner
from kubefort_coordinator.core.feature import Feature
from kubefort_coordinator.lifecycle.bootstrap import operation as bootstrap
from kubefort_coordinator.lifecycle.join import operation as join
from kubefort_coordinator.lifecycle.reset import operation as reset
from kubefort_coordinator.lifecycle.upgrade import operation as cluster

CORE_OPERATIONS: tuple[OperationType[Any], ...] = (
    bootstrap.OPERATION_TYPE,
    join.OPERATION_TYPE,
    reset.OPERATION_TYPE,
    cluster.OPERATION_TYPE,
)


def operation_types(features: Iterable[Feature]) -> Kinds:
    """Return the operation types of the core and of these features, by name."""
    kinds = list(CORE_OPERATIONS)
    for feature in features:
        kinds += feature.operations
    return {kind.name: kind for kind in kinds}


def planners(features: Iterable[Feature]) -> Mapping[str, Planner[Any]]:
    """Return the planners of these features, by name. The core has none."""
    return {planner.name: planner for feature in features for planner in feature.planners}
