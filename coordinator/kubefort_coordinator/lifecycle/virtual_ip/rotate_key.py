"""The operation that rotates the keys of the VRRP and Service advertisements, or enables VRRP authentication.

    accept the new key ─▶ sign with the new key ─▶ drop the old key

All hosts finish each step before the next one begins, so that no host rejects the advertisements of another.
"""

from collections.abc import Callable
from dataclasses import dataclass
from typing import ClassVar

from kubefort.errors import Refused
from kubefort.model.document import Document
from kubefort.model.hosts.spec import VipKeyReference
from kubefort.model.network.vip import VipStatus
from kubefort.model.operations.operation import VipRotateKeyArguments

from kubefort_coordinator.core import feature, hooks
from kubefort_coordinator.core.context import Coordinator
from kubefort_coordinator.core.engine import concurrency
from kubefort_coordinator.core.engine.operation import Admission, OperationType
from kubefort_coordinator.core.engine.phase import DONE, Outcome, Phase, wait_for_all
from kubefort_coordinator.core.state.records.documents import ClusterRecord
from kubefort_coordinator.lifecycle.hosts import vip
from kubefort_coordinator.lifecycle.hosts.host_health import not_converged
from kubefort_coordinator.lifecycle.virtual_ip.move import require_virtual_ip

ROTATE_AFTER_S = 30 * 86400.0


@dataclass(frozen=True)
class AcceptNewKey(Phase):
    """Distribute the new key before any host uses it. If it is the first key, advertisements stay unsigned for now."""

    name: ClassVar[str] = "accept-new-key"
    title: ClassVar[str] = "Distribute the new VRRP key to every control-plane host"
    deadline: ClassVar[float] = 300.0

    async def run(self, coordinator: Coordinator) -> Outcome:
        record = coordinator.records.require_cluster()
        vrrp_keys = record.vip_keys
        signing_id = vip.send_key(vrrp_keys, record.vip_send_key)
        if not vrrp_keys:
            key = VipKeyReference(1, coordinator.pki.ensure_vip_key(1))
            coordinator.publisher.update_cluster(vip_keys=(key,), vip_send_key=key.id, vip_auth="receive-only")
        else:
            # An earlier run of this phase may have added a key that no host signs with yet.
            has_unused_key = vrrp_keys[-1].id != signing_id or record.vip_auth == "receive-only"
            if not has_unused_key:
                new_id = vip.free_key_id(vrrp_keys)
                key = VipKeyReference(new_id, coordinator.pki.ensure_vip_key(new_id))
                coordinator.publisher.update_cluster(vip_keys=(*vrrp_keys, key), vip_send_key=signing_id)

        newest_id = coordinator.records.require_cluster().vip_keys[-1].id
        return _wait_for_candidates(
            coordinator, lambda status: newest_id in status.auth_key_ids, f"accept key {newest_id}"
        )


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


def _wait_for_candidates(coordinator: Coordinator, is_ready: Callable[[VipStatus], bool], action: str) -> Outcome:
    """Wait until every host that can hold the virtual IP `is_ready`. `action` completes "waiting for HOST to ..."."""

    def blocker_of(name: str) -> str | None:
        if wait := not_converged(coordinator, name):
            return wait
        status = vip.reported(coordinator, name)
        if status is None:
            return f"kubefort-vip on {name} to respond"
        if not is_ready(status):
            return f"kubefort-vip on {name} to {action}"
        return None

    return wait_for_all([blocker_of(candidate.name) for candidate in vip.candidates(coordinator)])


def phases(_: VipRotateKeyArguments, coordinator: Coordinator) -> tuple[Phase, ...]:
    record = coordinator.records.require_cluster()
    planned: list[Phase] = []
    if _uses_vrrp(record):
        planned += [AcceptNewKey(), SendNewKey(), DropOldKeys()]
    planned += feature.phases(coordinator, hooks.RotateKeys(record.cluster))
    return tuple(planned)


def check(_: VipRotateKeyArguments, coordinator: Coordinator) -> None:
    """Raise Refused if the cluster has neither a virtual IP nor Service addresses, or may have newer keys."""
    coordinator.terms.require_current_keys()
    if any(host.hand_back for host in coordinator.hosts.control_planes()):
        # Two hosts would hold the address.
        raise Refused(
            "cannot sign VRRP advertisements: keepalived on a host that is being handed back would not accept them",
            "run `kfctl hand-back` to finish the hand-back",
        )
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
    """Return whether the VRRP key is due for rotation, and the rotation can start."""
    record = coordinator.records.cluster()
    if record is None or not record.bootstrapped or not _uses_vrrp(record):
        return False
    # Without a key, VRRP is not authenticated yet. The same operation turns that on.
    is_due = not record.vip_keys or coordinator.clock() - record.vip_rotated >= ROTATE_AFTER_S
    return is_due and can_start(coordinator)


def _uses_vrrp(record: ClusterRecord) -> bool:
    return record.cluster.vip is not None and not record.announces_vip


def can_start(coordinator: Coordinator) -> bool:
    """Return whether no operation is running, and the hosts that use the VRRP key are ready.

    One operation rotates all keys, so that must hold whichever of them is due.
    """
    if coordinator.hosts.are_busy():
        return False
    if not _uses_vrrp(coordinator.records.require_cluster()):
        return True

    hosts = [candidate.name for candidate in vip.candidates(coordinator)]
    if not hosts:
        return False
    for name in hosts:
        if coordinator.hosts.is_paused(name) or not_converged(coordinator, name):
            return False
        vip_daemon_responds = vip.reported(coordinator, name) is not None
        if not vip_daemon_responds:
            return False
    return True


async def due(coordinator: Coordinator) -> Document | None:
    return VipRotateKeyArguments() if rotation_due(coordinator) else None
