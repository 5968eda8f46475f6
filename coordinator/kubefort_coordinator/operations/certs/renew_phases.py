"""The phase that renews certificates."""

from __future__ import annotations

from dataclasses import dataclass
from typing import ClassVar

from kubefort_coordinator.cluster.health import host_health
from kubefort_coordinator.context import Coordinator
from kubefort_coordinator.engine.phase import Outcome, Phase, Wait, wait_for_all


@dataclass(frozen=True)
class RenewCertificates(Phase):
    """Have the agent generate new keys and get them signed, and wait until the new certificates are served."""

    name: ClassVar[str] = "renew-certificates"

    @property
    def title(self) -> str:
        return f"Renew certificates on {self.host}"

    async def run(self, coordinator: Coordinator) -> Outcome:
        time = coordinator.records.require_cluster().renew_before
        if coordinator.records.require_host(self.host).renew_before < time:
            if wait := await host_health.may_stop(coordinator, self.host, "kube-apiserver"):
                return Wait(wait, 1.0)
            coordinator.publisher.update_host(self.host, renew_before=time)
        return wait_for_all([await host_health.keys_applied(coordinator, self.host)], 1.0)
