"""Phases that change the settings of a running cluster."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import ClassVar

from kubefort.model.cluster import ComponentSettings, RunMode

from kubefort_coordinator.context import Coordinator
from kubefort_coordinator.desired.render import with_settings
from kubefort_coordinator.engine.phase import DONE, Outcome, Phase
from kubefort_coordinator.operations.reconfigure.convert_phases import record_run_modes
from kubefort_coordinator.operations.reconfigure.load_balancer_phases import wait_for_sans


@dataclass(frozen=True)
class AddCertSANs(Phase):
    """Add SANs to the API server certificates. Existing SANs are kept, because clients may use them."""

    names: tuple[str, ...] = ()
    name: ClassVar[str] = "add-cert-sans"
    deadline: ClassVar[float] = 300.0

    @property
    def title(self) -> str:
        return f"Add {', '.join(self.names)} to the API server certificates"

    async def run(self, coordinator: Coordinator) -> Outcome:
        return await wait_for_sans(coordinator, self.names)


@dataclass(frozen=True)
class RecordSettings(Phase):
    """Store the rolled-out settings as the cluster's settings, so that hosts that join later get them too."""

    components: Mapping[str, ComponentSettings] = field(default_factory=dict)
    run_modes: Mapping[str, RunMode] = field(default_factory=dict)
    name: ClassVar[str] = "record-settings"

    @property
    def title(self) -> str:
        return f"Record the settings of {', '.join(dict.fromkeys((*self.components, *self.run_modes)))}"

    async def run(self, coordinator: Coordinator) -> Outcome:
        with coordinator.publisher.transaction():
            cluster = with_settings(coordinator.records.require_cluster().cluster, self.components)
            for host in coordinator.records.hosts():
                remaining = {name: own for name, own in host.settings.items() if name not in self.components}
                coordinator.publisher.update_host(host.name, settings=remaining)
            coordinator.publisher.update_cluster(cluster=cluster)
            record_run_modes(coordinator, self.run_modes)
        return DONE
