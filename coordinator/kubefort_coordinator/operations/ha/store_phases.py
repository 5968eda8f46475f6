"""Phases that move the coordinator state into or out of etcd."""

from __future__ import annotations

from dataclasses import dataclass
from typing import ClassVar

import msgspec
from kubefort.model.cluster import StoreKind

from kubefort_coordinator.cluster import health_gates, host_health
from kubefort_coordinator.context import Coordinator
from kubefort_coordinator.engine.phase import DONE, Outcome, Phase, Wait, wait_for_all
from kubefort_coordinator.state.records import HealthBaseline, OperatorRecord

ROOT = "root@control-planes"


@dataclass(frozen=True)
class StartCoordinators(Phase):
    """Copy the bundles to every control-plane host, start a standby coordinator there, and wait for a healthy etcd."""

    name: ClassVar[str] = "start-coordinators"
    deadline: ClassVar[float] = 1800.0

    @property
    def title(self) -> str:
        return "Copy the bundles and start a coordinator on every control-plane host"

    async def run(self, coordinator: Coordinator) -> Outcome:
        if not coordinator.records.require_cluster().store_epoch:
            epoch = int(coordinator.clock() * 1000)
            coordinator.records.put_operator(
                OperatorRecord(ROOT, (coordinator.pki.ensure_ha_keys(epoch, ROOT),), "admin")
            )
            coordinator.publisher.update_cluster(store_epoch=epoch)
        waits = [host_health.healthy(coordinator, host.name) for host in coordinator.hosts.control_planes()]
        return wait_for_all(waits if any(waits) else [await health_gates.etcd(coordinator, HealthBaseline())])


@dataclass(frozen=True)
class MigrateStore(Phase):
    """Restart this coordinator with the other store. The coordinator that leads afterwards completes the phase."""

    to: StoreKind = "etcd"
    name: ClassVar[str] = "migrate-store"

    @property
    def title(self) -> str:
        if self.to == "etcd":
            return "Migrate the coordinator state to etcd"
        return "Migrate the coordinator state to SQLite and remove it from the other hosts"

    async def run(self, coordinator: Coordinator) -> Outcome:
        if coordinator.store_kind != self.to:
            coordinator.moves.set()
            return Wait("the coordinator to restart")
        record = coordinator.records.require_cluster()
        epoch = record.store_epoch if self.to == "etcd" else 0
        coordinator.publisher.update_cluster(
            cluster=msgspec.structs.replace(record.cluster, store=self.to), store_epoch=epoch
        )
        return DONE
