"""The phase that restarts a component."""

from __future__ import annotations

from dataclasses import dataclass
from datetime import datetime, timezone
from typing import ClassVar

from kubefort_coordinator.cluster.health import host_health
from kubefort_coordinator.context import Coordinator
from kubefort_coordinator.engine.phase import Outcome, Phase, Wait, wait_for_all

POLL_INTERVAL_S = 1.0


def now(coordinator: Coordinator) -> str:
    """Return the current time in RFC 3339 format, which identifies a restart request."""
    return datetime.fromtimestamp(coordinator.clock(), timezone.utc).strftime("%Y-%m-%dT%H:%M:%SZ")


@dataclass(frozen=True)
class Restart(Phase):
    """Restart a component on a host, once per `requested_at`, and wait until it is healthy."""

    component: str = ""
    requested_at: str = ""
    name: ClassVar[str] = "restart"
    deadline: ClassVar[float] = 600.0
    exclusive: ClassVar[bool] = True

    @property
    def title(self) -> str:
        return f"Restart {self.component} on {self.host}"

    async def run(self, coordinator: Coordinator) -> Outcome:
        host = coordinator.records.require_host(self.host)
        if host.restarts.get(self.component) != self.requested_at:
            blocker = await host_health.may_stop(coordinator, self.host, self.component)
            if blocker:
                return Wait(blocker, POLL_INTERVAL_S)
            coordinator.publisher.update_host(self.host, restarts={**host.restarts, self.component: self.requested_at})
        return wait_for_all([await host_health.started(coordinator, self.host, self.component)], POLL_INTERVAL_S)
