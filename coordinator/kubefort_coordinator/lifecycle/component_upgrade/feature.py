"""What the upgrade of one component adds to the core."""

from kubefort.model.operations.operation import UpgradeArguments

from kubefort_coordinator.core import hooks
from kubefort_coordinator.core.context import Coordinator
from kubefort_coordinator.core.feature import Feature
from kubefort_coordinator.lifecycle.component_upgrade import multi_minor, operation


class ComponentUpgrade(Feature):
    operations = (operation.OPERATION_TYPE,)
    planners = (multi_minor.PLANNER,)

    def check(self, coordinator: Coordinator, request: hooks.Request) -> None:
        if isinstance(request, UpgradeArguments):
            operation.require_planned_etcd(request, coordinator)
