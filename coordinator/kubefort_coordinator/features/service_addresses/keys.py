"""When the key of the Service advertisements must be rotated, and the phases that do it."""

from dataclasses import dataclass
from typing import ClassVar

from kubefort.model.document import Document
from kubefort.model.operations.operation import VipRotateKeyArguments
from msgspec.structs import replace

from kubefort_coordinator.core.context import Coordinator
from kubefort_coordinator.core.desired.service_addresses import by_node, in_term, key_id
from kubefort_coordinator.core.engine.phase import Outcome, Phase, wait_for_all
from kubefort_coordinator.core.state.records.documents import HostRecord
from kubefort_coordinator.features.service_addresses.holders import involved, reported
from kubefort_coordinator.lifecycle.hosts.host_health import not_converged
from kubefort_coordinator.lifecycle.virtual_ip import rotate_key


def mark_exposed(coordinator: Coordinator) -> None:
    """Record that a host that is no longer trusted may know the key, even if the pool is turned off for now."""
    record = coordinator.records.cluster()
    if record is not None and record.service_keys.rotated:
        coordinator.records.put_cluster(replace(record, service_keys=replace(record.service_keys, exposed=True)))


def participants(coordinator: Coordinator) -> list[HostRecord]:
    """Return the hosts that a rotation waits for. A former candidate that is down must not block it."""
    entries_by_node = by_node(coordinator.records.service_addresses())
    hosts = []
    for host in involved(coordinator):
        is_candidate = any(host.address in entry.candidates for entry in entries_by_node[host.address])
        if is_candidate or coordinator.sessions.session(host.name).connections:
            hosts.append(host)
    return hosts


def rotation_due(coordinator: Coordinator, max_age_s: float) -> bool:
    """Return whether the key is old, exposed or half rotated, and all hosts that use it are ready for a new one."""
    record = coordinator.records.cluster()
    if record is None or not record.bootstrapped or record.cluster.service_load_balancer is None:
        return False
    keys = record.service_keys
    # `other` is the version of a second accepted key, which exists only during a rotation. `rotated` is a time, or 0.
    is_half_rotated = bool(keys.other)
    is_old = bool(keys.rotated) and coordinator.clock() - keys.rotated >= max_age_s
    if not (keys.exposed or is_half_rotated or is_old):
        return False
    if not rotate_key.can_start(coordinator):
        return False

    for host in participants(coordinator):
        if coordinator.hosts.is_paused(host.name) or not_converged(coordinator, host.name):
            return False
        vip_daemon_responds = reported(coordinator, host.name) is not None
        if not vip_daemon_responds:
            return False
    return True


async def due(coordinator: Coordinator) -> Document | None:
    return VipRotateKeyArguments() if rotation_due(coordinator, rotate_key.ROTATE_AFTER_S) else None


@dataclass(frozen=True)
class AcceptServiceKey(Phase):
    """Distribute the next key. An interrupted rotation continues with the key that it had."""

    name: ClassVar[str] = "accept-service-key"
    title: ClassVar[str] = "Distribute the new key for Service addresses"
    deadline: ClassVar[float] = 300.0

    async def run(self, coordinator: Coordinator) -> Outcome:
        record = coordinator.records.require_cluster()
        versions = record.service_keys
        is_rotating = bool(versions.other)
        if not is_rotating:
            new_version = in_term(versions.signing, record.term) + 1
            coordinator.pki.ensure_service_key(new_version)
            coordinator.publisher.update_cluster(service_keys=replace(versions, other=new_version, exposed=False))
        return _wait_for_service_keys(coordinator)


@dataclass(frozen=True)
class SendServiceKey(Phase):
    """Sign with the new key. Both keys are still accepted."""

    name: ClassVar[str] = "send-service-key"
    title: ClassVar[str] = "Sign the advertisements of Service addresses with the new key"
    deadline: ClassVar[float] = 300.0

    async def run(self, coordinator: Coordinator) -> Outcome:
        versions = coordinator.records.require_cluster().service_keys
        if versions.other > versions.signing:
            coordinator.publisher.update_cluster(
                service_keys=replace(versions, signing=versions.other, other=versions.signing)
            )
        return _wait_for_service_keys(coordinator)


@dataclass(frozen=True)
class DropServiceKey(Phase):
    """Accept only the new key."""

    name: ClassVar[str] = "drop-service-key"
    title: ClassVar[str] = "Remove the old key for Service addresses"
    deadline: ClassVar[float] = 300.0

    async def run(self, coordinator: Coordinator) -> Outcome:
        versions = coordinator.records.require_cluster().service_keys
        if versions.other:
            coordinator.publisher.update_cluster(service_keys=replace(versions, other=0, rotated=coordinator.clock()))
            coordinator.pki.prune_service_keys(versions.signing)
        return _wait_for_service_keys(coordinator)


def _wait_for_service_keys(coordinator: Coordinator) -> Outcome:
    """Wait until the hosts with Service addresses sign with the recorded key, and accept exactly the recorded ones."""
    versions = coordinator.records.require_cluster().service_keys
    signing_id = key_id(versions.signing)
    accepted_ids = {key_id(version) for version in (versions.signing, versions.other) if version}
    waits = []
    for host in participants(coordinator):
        status = reported(coordinator, host.name)
        has_keys = status is not None and status.send_key_id == signing_id and set(status.key_ids) == accepted_ids
        if not has_keys:
            coordinator.hosts.require_unpaused(host.name)
            waits.append(f"kubefort-vip on {host.name} to load the keys for Service addresses")
    return wait_for_all(waits)
