"""The operation that rotates the VRRP authentication key, or enables authentication if there is no key yet."""

from __future__ import annotations

from kubefort.model.operation import VipRotateKeyArguments

from kubefort_coordinator.context import Coordinator
from kubefort_coordinator.engine.operation import Kind
from kubefort_coordinator.engine.phase import Phase
from kubefort_coordinator.operations.vip.move import require_virtual_ip
from kubefort_coordinator.operations.vip.phases import AcceptNewKey, DropOldKeys, SendNewKey


def phases(_: VipRotateKeyArguments, __: Coordinator) -> tuple[Phase, ...]:
    return (AcceptNewKey(), SendNewKey(), DropOldKeys())


KIND = Kind(
    name="vip-rotate-key",
    arguments=VipRotateKeyArguments,
    title=lambda arguments: "Rotate the VRRP authentication key",
    hosts=lambda arguments: (),
    phases=phases,
    check=lambda arguments, coordinator: require_virtual_ip(coordinator),
)
