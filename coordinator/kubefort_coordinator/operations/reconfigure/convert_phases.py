"""Phases that change how a host runs its components."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from typing import ClassVar

import msgspec
from kubefort.model.cluster import RunMode

from kubefort_coordinator.cluster import host_health
from kubefort_coordinator.context import Coordinator
from kubefort_coordinator.desired.render import run_modes, with_run_modes
from kubefort_coordinator.engine.phase import DONE, Outcome, Phase, Wait, wait_for_all
from kubefort_coordinator.phases.control_plane import POLL_INTERVAL_S


@dataclass(frozen=True)
class Convert(Phase):
    """Change the run mode of a host's components and wait until they are healthy. etcd keeps its data and member ID."""

    components: tuple[str, ...] = ()
    to: RunMode = "static-pod"
    name: ClassVar[str] = "convert"
    deadline: ClassVar[float] = 600.0
    exclusive: ClassVar[bool] = True

    @property
    def title(self) -> str:
        return f"Convert {' and '.join(self.components)} on {self.host} to {self.to}"

    async def run(self, coordinator: Coordinator) -> Outcome:
        host = coordinator.records.require_host(self.host)
        current = run_modes(coordinator.records.require_cluster().cluster, host)
        changing = {name: self.to for name in self.components if current[name] != self.to}
        for name in changing:
            if blocker := await host_health.may_stop(coordinator, self.host, name):
                return Wait(blocker, POLL_INTERVAL_S * 3)
        coordinator.publisher.update_host(self.host, run_modes={**host.run_modes, **changing})
        return wait_for_all(
            [await host_health.started(coordinator, self.host, name) for name in self.components], POLL_INTERVAL_S * 3
        )


@dataclass(frozen=True)
class RecordRunModes(Phase):
    """Store the run mode as the cluster's default for new hosts.

    A host that joined during the conversion keeps its run modes, because all its components would stop at once.
    """

    components: tuple[str, ...] = ()
    to: RunMode = "static-pod"
    name: ClassVar[str] = "record-run-modes"

    @property
    def title(self) -> str:
        return f"Record {self.to} as the run mode of {', '.join(self.components)}"

    async def run(self, coordinator: Coordinator) -> Outcome:
        record_run_modes(coordinator, dict.fromkeys(self.components, self.to))
        return DONE


def record_run_modes(coordinator: Coordinator, modes: Mapping[str, RunMode]) -> None:
    """Store run modes in the cluster settings without changing how any existing host runs its components."""
    record = coordinator.records.require_cluster()
    with coordinator.publisher.transaction():
        for host in coordinator.records.hosts():
            current = run_modes(record.cluster, host)
            overrides = {name: mode for name, mode in host.run_modes.items() if name not in modes}
            overrides |= {name: current[name] for name, mode in modes.items() if current.get(name, mode) != mode}
            coordinator.records.put_host(msgspec.structs.replace(host, run_modes=overrides))
        coordinator.publisher.update_cluster(cluster=with_run_modes(record.cluster, modes))
