"""Phases that rotate the key of the Service advertisements. Any two hosts share a key at every step."""

from __future__ import annotations

from dataclasses import dataclass
from typing import ClassVar

from msgspec.structs import replace

from kubefort_coordinator.cluster.services.holders import reported
from kubefort_coordinator.cluster.services.keys import participants
from kubefort_coordinator.context import Coordinator
from kubefort_coordinator.desired.service_addresses import in_term, key_id
from kubefort_coordinator.engine.phase import Outcome, Phase, wait_for_all


@dataclass(frozen=True)
class AcceptServiceKey(Phase):
    """Distribute the next key. An interrupted rotation continues with the key that it had."""

    name: ClassVar[str] = "accept-service-key"
    deadline: ClassVar[float] = 300.0

    @property
    def title(self) -> str:
        return "Distribute the new key for Service addresses"

    async def run(self, coordinator: Coordinator) -> Outcome:
        record = coordinator.records.require_cluster()
        if not (keys := record.service_keys).other:
            version = in_term(keys.signing, record.term) + 1
            coordinator.pki.ensure_service_key(version)
            coordinator.publisher.update_cluster(service_keys=replace(keys, other=version, exposed=False))
        return _applied(coordinator)


@dataclass(frozen=True)
class SendServiceKey(Phase):
    """Sign with the new key. Both keys are still accepted."""

    name: ClassVar[str] = "send-service-key"
    deadline: ClassVar[float] = 300.0

    @property
    def title(self) -> str:
        return "Sign the advertisements of Service addresses with the new key"

    async def run(self, coordinator: Coordinator) -> Outcome:
        keys = coordinator.records.require_cluster().service_keys
        if keys.other > keys.signing:
            coordinator.publisher.update_cluster(service_keys=replace(keys, signing=keys.other, other=keys.signing))
        return _applied(coordinator)


@dataclass(frozen=True)
class DropServiceKey(Phase):
    """Accept only the new key."""

    name: ClassVar[str] = "drop-service-key"
    deadline: ClassVar[float] = 300.0

    @property
    def title(self) -> str:
        return "Remove the old key for Service addresses"

    async def run(self, coordinator: Coordinator) -> Outcome:
        keys = coordinator.records.require_cluster().service_keys
        if keys.other:
            coordinator.publisher.update_cluster(service_keys=replace(keys, other=0, rotated=coordinator.clock()))
            coordinator.pki.prune_service_keys(keys.signing)
        return _applied(coordinator)


def _applied(coordinator: Coordinator) -> Outcome:
    keys = coordinator.records.require_cluster().service_keys
    wanted = key_id(keys.signing), {key_id(each) for each in (keys.signing, keys.other) if each}
    waits = []
    for host in participants(coordinator):
        status = reported(coordinator, host.name)
        if status is None or (status.send_key_id, {*status.key_ids}) != wanted:
            coordinator.hosts.require_unpaused(host.name)
            waits.append(f"kubefort-vip on {host.name} to load the keys for Service addresses")
    return wait_for_all(waits)
