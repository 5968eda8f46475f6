"""What the hand-back adds to the core."""

from kubefort_coordinator.core import hooks
from kubefort_coordinator.core.context import Coordinator
from kubefort_coordinator.core.feature import Feature
from kubefort_coordinator.features.hand_back import operation


class HandBack(Feature):
    operations = (operation.OPERATION_TYPE,)

    async def prepare(self, coordinator: Coordinator, step: hooks.Step) -> str | None:
        """Start nothing unattended in a cluster that Kubefort manages only in part."""
        if not isinstance(step, hooks.StartScheduled):
            return None
        is_running = any(running.state.kind == operation.NAME for running in coordinator.records.running())
        if is_running or any(host.hand_back for host in coordinator.records.hosts()):
            return "the hand-back to finish"
        return None
