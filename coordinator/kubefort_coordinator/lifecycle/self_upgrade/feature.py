"""What the self-upgrade adds to the core."""

from collections.abc import Collection, Sequence
from contextlib import AsyncExitStack
from pathlib import Path

from kubefort.model.reports.health import Finding

from kubefort_coordinator.core import hooks
from kubefort_coordinator.core.context import Coordinator
from kubefort_coordinator.core.feature import Feature
from kubefort_coordinator.lifecycle.rollout import new_defaults
from kubefort_coordinator.lifecycle.self_upgrade import leftovers, operation, packages


class SelfUpgrade(Feature):
    operations = (operation.OPERATION_TYPE,)
    disconnecting_phases = (operation.InstallPackages.name,)

    def notice(self, coordinator: Coordinator, event: hooks.Event) -> None:
        if isinstance(event, hooks.HostReported):
            operation.record_result(coordinator, event.host, event.status)
            new_defaults.record_if_nothing_changes(coordinator, event.host, event.status)
        elif isinstance(event, hooks.ServerStarts):
            leftovers.record_skipped_history(coordinator)

    async def findings(self, coordinator: Coordinator, hosts: Collection[str]) -> Sequence[Finding]:
        return (*leftovers.pending_defaults(coordinator), *leftovers.skipped_history(coordinator))

    async def file(self, coordinator: Coordinator, host: str, sha256: str, cleanup: AsyncExitStack) -> Path | None:
        return packages.stored_packages(coordinator).find(sha256)
