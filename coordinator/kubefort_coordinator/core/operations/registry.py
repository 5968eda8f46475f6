"""The kinds of operation and the planners: those of the core, and those of its features."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import Any

from kubefort_coordinator.core.engine.operation import Kinds, OperationType
from kubefort_coordinator.core.engine.planner import Planner
from kubefort_coordinator.core.feature import Feature
from kubefort_coordinator.core.operations import bootstrap, join, reset
from kubefort_coordinator.core.operations.upgrade import cluster


def operation_types(features: Iterable[Feature]) -> Kinds:
    own: tuple[OperationType[Any], ...] = (
        bootstrap.OPERATION_TYPE,
        join.OPERATION_TYPE,
        reset.OPERATION_TYPE,
        cluster.OPERATION_TYPE,
    )
    return {kind.name: kind for kind in (*own, *(kind for feature in features for kind in feature.operations))}


def planners(features: Iterable[Feature]) -> Mapping[str, Planner[Any]]:
    return {kind.name: kind for feature in features for kind in feature.planners}
