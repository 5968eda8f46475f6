"""The phase that restarts a component."""

from __future__ import annotations

from dataclasses import dataclass
from datetime import datetime, timezone
from typing import ClassVar

from kubefort.model.cluster import ComponentSettings

from kubefort_coordinator.cluster import host_health
from kubefort_coordinator.context import Coordinator
from kubefort_coordinator.desired.render import with_settings
from kubefort_coordinator.engine.phase import Outcome, Phase, Wait, wait_for_all
from kubefort_coordinator.state.records import HostRecord
from kubefort_coordinator.state.records.changes import HostChanges

POLL_INTERVAL_S = 1.0


def now(coordinator: Coordinator) -> str:
    """Return the current time in RFC 3339 format, which identifies a restart request."""
    return datetime.fromtimestamp(coordinator.clock(), timezone.utc).strftime("%Y-%m-%dT%H:%M:%SZ")


@dataclass(frozen=True)
class Restart(Phase):
    """Restart a component on a host, once per `requested_at`, and wait until it is healthy.

    If `settings` is given, apply it with the restart. A component that already has those settings is not restarted.
    """

    component: str = ""
    requested_at: str = ""
    settings: ComponentSettings | None = None
    name: ClassVar[str] = "restart"
    deadline: ClassVar[float] = 600.0
    exclusive: ClassVar[bool] = True

    @property
    def title(self) -> str:
        return f"Restart {self.component} on {self.host}" + (" with new settings" if self.settings else "")

    async def run(self, coordinator: Coordinator) -> Outcome:
        host = coordinator.records.require_host(self.host)
        if host.restarts.get(self.component) != self.requested_at and not self._has_settings(coordinator, host):
            blocker = await host_health.may_stop(coordinator, self.host, self.component)
            if blocker:
                return Wait(blocker, POLL_INTERVAL_S)
            changes: HostChanges = {"restarts": {**host.restarts, self.component: self.requested_at}}
            if self.settings is not None:
                changes["settings"] = {**host.settings, self.component: self.settings}
            coordinator.publisher.update_host(self.host, **changes)
        return wait_for_all([await host_health.started(coordinator, self.host, self.component)], POLL_INTERVAL_S)

    def _has_settings(self, coordinator: Coordinator, host: HostRecord) -> bool:
        """Return whether the component already has the new settings, and so needs no restart."""
        if self.settings is None:
            return False
        cluster = coordinator.records.require_cluster().cluster
        own = with_settings(cluster, host.settings).component(self.component)
        return own == with_settings(cluster, {self.component: self.settings}).component(self.component)
