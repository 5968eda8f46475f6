"""What the upgrade of one component adds to the core."""

from __future__ import annotations

from kubefort_coordinator.core.feature import Feature
from kubefort_coordinator.features.component_upgrade import multi_minor, operation


class ComponentUpgrade(Feature):
    operations = (operation.OPERATION_TYPE,)
    planners = (multi_minor.PLANNER,)
