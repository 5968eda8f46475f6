"""The phases that add and remove subject alternative names of the API server certificates."""

from dataclasses import dataclass
from typing import ClassVar

import msgspec

from kubefort_coordinator.core.context import Coordinator
from kubefort_coordinator.core.engine.phase import Outcome, Phase, wait_for_all
from kubefort_coordinator.lifecycle.hosts import host_health
from kubefort_coordinator.lifecycle.reconfigure.load_balancer import wait_for_sans


@dataclass(frozen=True)
class AddCertSANs(Phase):
    """Add SANs to the API server certificates."""

    names: tuple[str, ...] = ()
    name: ClassVar[str] = "add-cert-sans"
    deadline: ClassVar[float] = 300.0

    @property
    def title(self) -> str:
        return f"Add {', '.join(self.names)} to the API server certificates"

    async def run(self, coordinator: Coordinator) -> Outcome:
        return await wait_for_sans(coordinator, self.names)


@dataclass(frozen=True)
class RemoveCertSANs(Phase):
    """Reissue the API server certificates without some SANs. A disconnected host follows when it reconnects."""

    names: tuple[str, ...] = ()
    name: ClassVar[str] = "remove-cert-sans"
    deadline: ClassVar[float] = 300.0

    @property
    def title(self) -> str:
        return f"Remove {', '.join(self.names)} from the API server certificates"

    async def run(self, coordinator: Coordinator) -> Outcome:
        cluster = coordinator.records.require_cluster().cluster
        kept_sans = tuple(name for name in cluster.cert_sans if name not in self.names)
        coordinator.publisher.update_cluster(cluster=msgspec.structs.replace(cluster, cert_sans=kept_sans))

        blockers = []
        for host in coordinator.hosts.control_planes():
            if not coordinator.sessions.disconnected_for(host.name):
                blockers.append(host_health.not_converged(coordinator, host.name))
        return wait_for_all(blockers, retry_after=1.0)
