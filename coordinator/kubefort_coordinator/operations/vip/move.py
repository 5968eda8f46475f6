"""The operation that moves the virtual IP to another host without downtime."""

from __future__ import annotations

from kubefort.errors import Refused
from kubefort.model.cluster import CONTROL_PLANE
from kubefort.model.operation import VipMoveArguments

from kubefort_coordinator.cluster import vip
from kubefort_coordinator.context import Coordinator
from kubefort_coordinator.desired.render import reaches
from kubefort_coordinator.engine.operation import OperationType
from kubefort_coordinator.engine.phase import Phase
from kubefort_coordinator.operations.vip.phases import MoveVirtualIP


def phases(arguments: VipMoveArguments, _: Coordinator) -> tuple[Phase, ...]:
    return (MoveVirtualIP(arguments.host),)


def check(arguments: VipMoveArguments, coordinator: Coordinator) -> None:
    """Raise Refused if the cluster has no virtual IP or the target host is not eligible."""
    require_virtual_ip(coordinator)
    if not arguments.host:
        if not vip.successor(coordinator):
            raise Refused("no other host is eligible for the virtual IP", "run `kfctl vip status` to see why")
        return
    host = coordinator.records.require_host(arguments.host)
    if host.role != CONTROL_PLANE or not reaches(host, "node"):
        raise Refused(f"{host.name} is not a control-plane host of the cluster", "run `kfctl nodes` to list the hosts")
    why = vip.blocker(coordinator, host.name)
    if why and vip.holders(coordinator) != [host.name]:
        raise Refused(f"{host.name} cannot take the virtual IP: {why}", "run `kfctl vip status` for details")


def require_virtual_ip(coordinator: Coordinator) -> None:
    """Raise Refused if the cluster has no virtual IP."""
    if coordinator.records.require_bootstrapped_cluster().cluster.vip is None:
        raise Refused("the cluster has no virtual IP", "create the cluster with `kfctl init --vip ADDRESS` to get one")


OPERATION_TYPE = OperationType(
    name="vip-move",
    arguments=VipMoveArguments,
    title=lambda arguments: f"Move the virtual IP to {arguments.host or 'the next host'}",
    hosts=lambda arguments: (),
    phases=phases,
    check=check,
    ended=vip.clear_preferences,
)
