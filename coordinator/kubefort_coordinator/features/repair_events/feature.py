"""What the Kubernetes Events about repairs add to the core."""

from kubefort_coordinator.core import hooks
from kubefort_coordinator.core.context import Coordinator
from kubefort_coordinator.core.feature import Feature
from kubefort_coordinator.features.repair_events.controller import RepairEventController
from kubefort_coordinator.features.repair_events.series import RecentRepairs


class RepairEvents(Feature):
    controllers = (RepairEventController,)

    def notice(self, coordinator: Coordinator, event: hooks.Event) -> None:
        if isinstance(event, hooks.ObjectRestored):
            coordinator.memory(RecentRepairs).add_object(event, coordinator.clock())
