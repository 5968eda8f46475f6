"""Decide when the keys of the advertisements are rotated."""

from __future__ import annotations

from kubefort.model.document import Document
from kubefort.model.operation import VipRotateKeyArguments

from kubefort_coordinator.core.checks import vip
from kubefort_coordinator.core.checks.host_health import not_converged
from kubefort_coordinator.core.context import Coordinator
from kubefort_coordinator.features.service_addresses import keys

ROTATE_AFTER_S = 30 * 86400.0


def rotation_due(coordinator: Coordinator) -> bool:
    """Return whether a VRRP key is due, no operation is running, and all hosts of the virtual IP are ready.

    One operation rotates the keys of the virtual IP and of the Service addresses, so it always needs those hosts.
    """
    record, services = coordinator.records.cluster(), keys.rotation_due(coordinator, ROTATE_AFTER_S)
    if record is None or record.cluster.vip is None or record.announces_vip or not record.bootstrapped:
        return services
    if not services and record.vip_keys and coordinator.clock() - record.vip_rotated < ROTATE_AFTER_S:
        return False
    if coordinator.hosts.are_busy():
        return False
    hosts = [each.name for each in vip.candidates(coordinator)]
    if any(coordinator.hosts.is_paused(name) for name in hosts):
        return False
    settled = not any(not_converged(coordinator, name) for name in hosts)
    return bool(hosts) and settled and all(vip.reported(coordinator, name) for name in hosts)


async def due(coordinator: Coordinator) -> Document | None:
    return VipRotateKeyArguments() if rotation_due(coordinator) else None
