"""Move of the virtual IP: another host takes it, without a moment in which nobody has it."""

from __future__ import annotations

from kubefort.errors import Refused
from kubefort.model.cluster import CONTROL_PLANE
from kubefort.model.operation import VipMoveArguments

from kubefort_coordinator.cluster import vip
from kubefort_coordinator.context import Coordinator
from kubefort_coordinator.desired.render import reaches
from kubefort_coordinator.engine.operation import Kind
from kubefort_coordinator.engine.phase import Phase
from kubefort_coordinator.operations.vip.phases import MoveVirtualIP


def phases(arguments: VipMoveArguments, _: Coordinator) -> tuple[Phase, ...]:
    return (MoveVirtualIP(arguments.host),)


def check(arguments: VipMoveArguments, coordinator: Coordinator) -> None:
    """Raises Refused where there is no virtual IP, or the host cannot take it."""
    require_virtual_ip(coordinator)
    if not arguments.host:
        if not vip.successor(coordinator):
            raise Refused("no other host is fit to take the virtual IP", "see `kfctl vip status`")
        return
    host = coordinator.records.require_host(arguments.host)
    if host.role != CONTROL_PLANE or not reaches(host, "node"):
        raise Refused(f"{host.name} is not a control-plane host of the cluster", "see `kfctl nodes`")
    why = vip.blocker(coordinator, host.name)
    if why and vip.holders(coordinator) != [host.name]:
        raise Refused(f"{host.name} cannot take the virtual IP: {why}", "see `kfctl vip status`")


def require_virtual_ip(coordinator: Coordinator) -> None:
    """Raises Refused where the cluster has none."""
    if coordinator.records.require_bootstrapped_cluster().cluster.vip is None:
        raise Refused("the cluster has no virtual IP", "it gets one by `kfctl init --vip ADDRESS`")


KIND = Kind(
    name="vip-move",
    arguments=VipMoveArguments,
    title=lambda arguments: f"Move the virtual IP to {arguments.host or 'the next host'}",
    hosts=lambda arguments: (),
    phases=phases,
    check=check,
    ended=vip.clear_preferences,
)
