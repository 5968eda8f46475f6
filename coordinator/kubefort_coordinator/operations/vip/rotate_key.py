"""The operation that rotates the VRRP authentication key, or enables authentication if there is no key yet."""

from __future__ import annotations

from kubefort.model.operation import VipRotateKeyArguments

from kubefort_coordinator.context import Coordinator
from kubefort_coordinator.engine.operation import OperationType
from kubefort_coordinator.engine.phase import Phase
from kubefort_coordinator.operations.ha.force_sync import require_current_keys
from kubefort_coordinator.operations.vip.move import require_virtual_ip
from kubefort_coordinator.operations.vip.phases import AcceptNewKey, DropOldKeys, SendNewKey
from kubefort_coordinator.operations.vip.service_key_phases import AcceptServiceKey, DropServiceKey, SendServiceKey


def phases(_: VipRotateKeyArguments, coordinator: Coordinator) -> tuple[Phase, ...]:
    cluster = coordinator.records.require_cluster().cluster
    return (
        *((AcceptNewKey(), SendNewKey(), DropOldKeys()) if cluster.vip else ()),
        *((AcceptServiceKey(), SendServiceKey(), DropServiceKey()) if cluster.service_load_balancer else ()),
    )


def check(_: VipRotateKeyArguments, coordinator: Coordinator) -> None:
    """Raise Refused if the cluster has neither a virtual IP nor Service addresses, or may have newer keys."""
    require_current_keys(coordinator)
    if coordinator.records.require_bootstrapped_cluster().cluster.service_load_balancer is None:
        require_virtual_ip(coordinator)


OPERATION_TYPE = OperationType(
    name="vip-rotate-key",
    arguments=VipRotateKeyArguments,
    title=lambda arguments: "Rotate the VRRP authentication key",
    hosts=lambda arguments: (),
    phases=phases,
    check=check,
)
