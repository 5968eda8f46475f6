"""The kinds of operation and the planners of a coordinator with all features."""

from kubefort_coordinator.core.feature import operation_types, planners
from kubefort_coordinator.registry import FEATURES

OPERATION_TYPES, PLANNERS = operation_types(FEATURES), planners(FEATURES)
