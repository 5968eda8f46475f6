"""The operation that rotates the keys of the VRRP and Service advertisements, or enables VRRP authentication."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from typing import ClassVar

from kubefort.errors import Refused
from kubefort.model.document import Document
from kubefort.model.hosts.spec import VipKeyReference
from kubefort.model.network.vip import VipStatus
from kubefort.model.operations.operation import VipRotateKeyArguments
from msgspec.structs import replace

from kubefort_coordinator.core.checks import vip
from kubefort_coordinator.core.checks.host_health import not_converged
from kubefort_coordinator.core.context import Coordinator
from kubefort_coordinator.core.desired.service_addresses import in_term, key_id
from kubefort_coordinator.core.engine import concurrency
from kubefort_coordinator.core.engine.operation import Admission, OperationType
from kubefort_coordinator.core.engine.phase import DONE, Outcome, Phase, wait_for_all
from kubefort_coordinator.features.service_addresses import keys
from kubefort_coordinator.features.service_addresses.holders import reported
from kubefort_coordinator.features.service_addresses.keys import participants
from kubefort_coordinator.features.virtual_ip.move import require_virtual_ip

ROTATE_AFTER_S = 30 * 86400.0


@dataclass(frozen=True)
class AcceptNewKey(Phase):
    """Distribute the new key before any host uses it. If it is the first key, advertisements stay unsigned for now."""

    name: ClassVar[str] = "accept-new-key"
    title: ClassVar[str] = "Distribute the new VRRP key to every control-plane host"
    deadline: ClassVar[float] = 300.0

    async def run(self, coordinator: Coordinator) -> Outcome:
        record = coordinator.records.require_cluster()
        keys = record.vip_keys
        sent = vip.send_key(record.vip_keys, record.vip_send_key)
        if not keys:
            key = VipKeyReference(1, coordinator.pki.ensure_vip_key(1))
            coordinator.publisher.update_cluster(vip_keys=(key,), vip_send_key=key.id, vip_auth="receive-only")
        elif keys[-1].id == sent and record.vip_auth != "receive-only":
            id = vip.free_key_id(keys)
            key = VipKeyReference(id, coordinator.pki.ensure_vip_key(id))
            coordinator.publisher.update_cluster(vip_keys=(*keys, key), vip_send_key=sent)
        newest = coordinator.records.require_cluster().vip_keys[-1].id
        return _wait_for_candidates(coordinator, lambda status: newest in status.auth_key_ids, f"accept key {newest}")


@dataclass(frozen=True)
class SendNewKey(Phase):
    """Sign advertisements with the new key on every host. Both keys are still accepted."""

    name: ClassVar[str] = "send-new-key"
    title: ClassVar[str] = "Sign VRRP advertisements with the new key"
    deadline: ClassVar[float] = 300.0

    async def run(self, coordinator: Coordinator) -> Outcome:
        record = coordinator.records.require_cluster()
        newest = record.vip_keys[-1].id
        auth = "permissive" if record.vip_auth == "receive-only" else record.vip_auth
        coordinator.publisher.update_cluster(vip_send_key=newest, vip_auth=auth)
        return _wait_for_candidates(
            coordinator, lambda status: status.auth_send_key_id == newest, f"sign with key {newest}"
        )


@dataclass(frozen=True)
class DropOldKeys(Phase):
    """Accept only advertisements that are signed with the new key."""

    name: ClassVar[str] = "drop-old-keys"
    title: ClassVar[str] = "Remove the old VRRP keys"
    deadline: ClassVar[float] = 300.0

    async def run(self, coordinator: Coordinator) -> Outcome:
        record = coordinator.records.require_cluster()
        newest = record.vip_keys[-1]
        coordinator.publisher.update_cluster(vip_keys=(newest,), vip_send_key=newest.id, vip_auth="enforce")
        outcome = _wait_for_candidates(
            coordinator,
            lambda status: status.auth_mode == "enforce" and status.auth_key_ids == (newest.id,),
            f"accept only key {newest.id}",
        )
        if outcome is DONE:
            coordinator.pki.prune_vip_keys(newest.id)
            coordinator.publisher.update_cluster(vip_rotated=coordinator.clock())
            coordinator.events.record("", "VipKeyRotated", f"VRRP advertisements are now signed with key {newest.id}")
        return outcome


def _wait_for_candidates(coordinator: Coordinator, ready: Callable[[VipStatus], bool], what: str) -> Outcome:
    """Wait until `ready` is true for every host that can hold the virtual IP. `what` completes "waiting for X to"."""

    def waited_for(name: str) -> str:
        if wait := not_converged(coordinator, name):
            return wait
        status = vip.reported(coordinator, name)
        if status is None:
            return f"kubefort-vip on {name} to respond"
        return "" if ready(status) else f"kubefort-vip on {name} to {what}"

    return wait_for_all([waited_for(candidate.name) for candidate in vip.candidates(coordinator)])


@dataclass(frozen=True)
class AcceptServiceKey(Phase):
    """Distribute the next key. An interrupted rotation continues with the key that it had."""

    name: ClassVar[str] = "accept-service-key"
    title: ClassVar[str] = "Distribute the new key for Service addresses"
    deadline: ClassVar[float] = 300.0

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
    title: ClassVar[str] = "Sign the advertisements of Service addresses with the new key"
    deadline: ClassVar[float] = 300.0

    async def run(self, coordinator: Coordinator) -> Outcome:
        keys = coordinator.records.require_cluster().service_keys
        if keys.other > keys.signing:
            coordinator.publisher.update_cluster(service_keys=replace(keys, signing=keys.other, other=keys.signing))
        return _applied(coordinator)


@dataclass(frozen=True)
class DropServiceKey(Phase):
    """Accept only the new key."""

    name: ClassVar[str] = "drop-service-key"
    title: ClassVar[str] = "Remove the old key for Service addresses"
    deadline: ClassVar[float] = 300.0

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
        if status is None or (status.send_key_id, set(status.key_ids)) != wanted:
            coordinator.hosts.require_unpaused(host.name)
            waits.append(f"kubefort-vip on {host.name} to load the keys for Service addresses")
    return wait_for_all(waits)


def phases(_: VipRotateKeyArguments, coordinator: Coordinator) -> tuple[Phase, ...]:
    record = coordinator.records.require_cluster()
    cluster = record.cluster
    return (
        *((AcceptNewKey(), SendNewKey(), DropOldKeys()) if cluster.vip and not record.announces_vip else ()),
        *((AcceptServiceKey(), SendServiceKey(), DropServiceKey()) if cluster.service_load_balancer else ()),
    )


def check(_: VipRotateKeyArguments, coordinator: Coordinator) -> None:
    """Raise Refused if the cluster has neither a virtual IP nor Service addresses, or may have newer keys."""
    coordinator.terms.require_current_keys()
    if coordinator.records.require_bootstrapped_cluster().cluster.service_load_balancer is None:
        require_virtual_ip(coordinator)
        if coordinator.records.require_cluster().announces_vip:
            raise Refused(
                "the cluster uses no VRRP key, because vip.mode is bgp",
                "to change a BGP password, edit its `passwordFile` and run `kfctl apply -f cluster.yaml`",
            )


OPERATION_TYPE: OperationType[VipRotateKeyArguments] = OperationType(
    name="vip-rotate-key",
    arguments=VipRotateKeyArguments,
    title=lambda arguments: "Rotate the VRRP authentication key",
    phases=phases,
    needs=concurrency.VIP,
    admission=Admission(check=check),
)


def rotation_due(coordinator: Coordinator) -> bool:
    """Return whether a VRRP key is due, no operation is running, and all hosts of the virtual IP are ready.

    One operation rotates the keys of the virtual IP and of the Service addresses, so it always needs those hosts.
    """
    record = coordinator.records.cluster()
    services = keys.rotation_due(coordinator, ROTATE_AFTER_S)
    if record is None or record.cluster.vip is None or record.announces_vip or not record.bootstrapped:
        return services
    if not services and record.vip_keys and coordinator.clock() - record.vip_rotated < ROTATE_AFTER_S:
        return False
    if coordinator.hosts.are_busy():
        return False
    hosts = [candidate.name for candidate in vip.candidates(coordinator)]
    if any(coordinator.hosts.is_paused(name) for name in hosts):
        return False
    settled = not any(not_converged(coordinator, name) for name in hosts)
    return bool(hosts) and settled and all(vip.reported(coordinator, name) for name in hosts)


async def due(coordinator: Coordinator) -> Document | None:
    return VipRotateKeyArguments() if rotation_due(coordinator) else None
