"""Phases by which the coordinator's record moves into etcd, and out of it."""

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
    """Each control-plane host has the bundles, and a coordinator that waits for a record; etcd is well."""

    name: ClassVar[str] = "start-coordinators"
    deadline: ClassVar[float] = 1800.0

    @property
    def title(self) -> str:
        return "Bring the bundles to every control-plane host, and start a coordinator there"

    async def run(self, coordinator: Coordinator) -> Outcome:
        if not coordinator.records.require_cluster().store_epoch:
            epoch = int(coordinator.clock() * 1000)
            coordinator.records.put_operator(OperatorRecord(ROOT, (coordinator.pki.ensure_ha_keys(epoch, ROOT),)))
            coordinator.publisher.update_cluster(store_epoch=epoch)
        waits = [host_health.healthy(coordinator, host.name) for host in coordinator.hosts.control_planes()]
        return wait_for_all(waits if any(waits) else [await health_gates.etcd(coordinator, HealthBaseline())])


@dataclass(frozen=True)
class MigrateStore(Phase):
    """This coordinator ends, and the one that has the record afterwards goes on here."""

    to: StoreKind = "etcd"
    name: ClassVar[str] = "migrate-store"

    @property
    def title(self) -> str:
        return "Move the record into etcd" if self.to == "etcd" else "Keep the record on one host; the others forget it"

    async def run(self, coordinator: Coordinator) -> Outcome:
        if coordinator.store_kind != self.to:
            coordinator.moves.set()
            return Wait("the coordinator to begin anew")
        record = coordinator.records.require_cluster()
        epoch = record.store_epoch if self.to == "etcd" else 0
        coordinator.publisher.update_cluster(
            cluster=msgspec.structs.replace(record.cluster, store=self.to), store_epoch=epoch
        )
        return DONE
