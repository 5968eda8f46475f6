"""What the self-upgrade adds to the core."""

from contextlib import AsyncExitStack
from pathlib import Path

from kubefort_coordinator.core import hooks
from kubefort_coordinator.core.context import Coordinator
from kubefort_coordinator.core.feature import Feature
from kubefort_coordinator.features.self_upgrade import operation, packages


class SelfUpgrade(Feature):
    operations = (operation.OPERATION_TYPE,)

    def notice(self, coordinator: Coordinator, event: hooks.Event) -> None:
        if isinstance(event, hooks.HostReported):
            operation.record_result(coordinator, event.host, event.status)

    async def file(self, coordinator: Coordinator, host: str, sha256: str, cleanup: AsyncExitStack) -> Path | None:
        return packages.stored_packages(coordinator).find(sha256)
