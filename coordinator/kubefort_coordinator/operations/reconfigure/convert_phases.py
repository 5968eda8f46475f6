"""Phases that change how a host runs its components."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from typing import ClassVar

import msgspec
from kubefort.model.cluster import RunMode

from kubefort_coordinator.cluster.health import host_health
from kubefort_coordinator.context import Coordinator
from kubefort_coordinator.desired.render import run_modes, with_run_modes
from kubefort_coordinator.engine.phase import DONE, Outcome, Phase
from kubefort_coordinator.phases.change import ChangeHosts
from kubefort_coordinator.state.records import HostRecord
from kubefort_coordinator.state.records.changes import HostChanges


@dataclass(frozen=True)
class Convert(ChangeHosts):
    """Change the run mode of a host's components and wait until they are healthy. etcd keeps its data and member ID."""

    components: tuple[str, ...] = ()
    to: RunMode = "static-pod"
    name: ClassVar[str] = "convert"
    exclusive: ClassVar[bool] = True

    @property
    def title(self) -> str:
        return f"Convert {' and '.join(self.components)} on {self.host} to {self.to}"

    @property
    def change_id(self) -> str:
        return self.title

    @property
    def stops_etcd(self) -> bool:
        return "etcd" in self.components

    def _changing(self, coordinator: Coordinator, host: HostRecord) -> dict[str, RunMode]:
        current = run_modes(coordinator.records.require_cluster().cluster, host)
        return {name: self.to for name in self.components if current[name] != self.to}

    def changes(self, coordinator: Coordinator, host: HostRecord) -> HostChanges:
        changing = self._changing(coordinator, host)
        return {"run_modes": {**host.run_modes, **changing}} if changing else {}

    async def prepare(self, coordinator: Coordinator, host: HostRecord) -> str:
        for name in self._changing(coordinator, host):
            if blocker := await host_health.may_stop(coordinator, host.name, name):
                return blocker
        return ""

    async def health(self, coordinator: Coordinator, name: str) -> str:
        return next(filter(None, [await host_health.started(coordinator, name, each) for each in self.components]), "")

    def hint(self, coordinator: Coordinator) -> str:
        return "to undo the conversion on the other hosts, run `kfctl convert` with the previous run mode"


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
