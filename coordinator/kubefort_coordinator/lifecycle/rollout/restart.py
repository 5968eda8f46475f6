"""The phase that restarts a component."""

from dataclasses import dataclass
from datetime import UTC, datetime
from typing import ClassVar

from kubefort.model.text import format_names

from kubefort_coordinator.core.context import Coordinator
from kubefort_coordinator.core.state.records.changes import HostChanges
from kubefort_coordinator.core.state.records.documents import HostRecord
from kubefort_coordinator.lifecycle.hosts import host_health
from kubefort_coordinator.lifecycle.rollout.change import ChangeHosts


def now(coordinator: Coordinator) -> str:
    """Return the current time in RFC 3339 format, which identifies a restart request."""
    return datetime.fromtimestamp(coordinator.clock(), UTC).strftime("%Y-%m-%dT%H:%M:%SZ")


@dataclass(frozen=True)
class Restart(ChangeHosts):
    """Restart a component on each host, once per `requested_at`, and wait until it is healthy."""

    component: str = ""
    requested_at: str = ""
    name: ClassVar[str] = "restart"
    deadline: ClassVar[float] = 600.0
    exclusive: ClassVar[bool] = True
    reverts: ClassVar[bool] = False

    @property
    def title(self) -> str:
        return f"Restart {self.component} on {format_names(self.hosts)}"

    def changes(self, coordinator: Coordinator, host: HostRecord) -> HostChanges:
        restarts = {**host.restarts, self.component: self.requested_at}
        return {} if restarts == host.restarts else {"restarts": restarts}

    async def prepare(self, coordinator: Coordinator, host: HostRecord) -> str | None:
        return await host_health.stop_blocker(coordinator, host.name, self.component)

    async def health_blocker(self, coordinator: Coordinator, name: str) -> str | None:
        return await host_health.started_blocker(coordinator, name, self.component)
