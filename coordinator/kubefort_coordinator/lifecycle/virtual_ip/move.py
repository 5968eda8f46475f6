"""The operation that moves the virtual IP to another host without downtime."""

from dataclasses import dataclass
from typing import ClassVar

from kubefort.errors import Refused
from kubefort.model.operations.operation import VipMoveArguments
from kubefort.model.settings.cluster import CONTROL_PLANE

from kubefort_coordinator.core.context import Coordinator
from kubefort_coordinator.core.desired.render import reaches
from kubefort_coordinator.core.engine import concurrency
from kubefort_coordinator.core.engine.operation import Admission, Lifecycle, OperationType
from kubefort_coordinator.core.engine.phase import DONE, Outcome, Phase, Wait
from kubefort_coordinator.lifecycle.hosts import vip

POLL_INTERVAL_S = 1.0


@dataclass(frozen=True)
class MoveVirtualIP(Phase):
    """Make the host preempt: it adds the address first, and the old holder releases it on the next advertisement."""

    name: ClassVar[str] = "move-vip"
    deadline: ClassVar[float] = 120.0

    @property
    def title(self) -> str:
        return f"Move the virtual IP to {self.host or 'the next eligible host'}"

    async def run(self, coordinator: Coordinator) -> Outcome:
        target = self._target(coordinator)
        if not target:
            raise Refused("no other host is eligible for the virtual IP", "run `kfctl vip status` to see why")
        holders = vip.holders(coordinator)
        if holders == [target]:
            return DONE
        coordinator.publisher.update_cluster(vip_holder=target)
        if target in holders:
            old_holders = [name for name in holders if name != target]
            return Wait(f"{' and '.join(old_holders)} to release the virtual IP", POLL_INTERVAL_S)
        blocker = vip.blocker(coordinator, target)
        return Wait(blocker or f"{target} to take the virtual IP", POLL_INTERVAL_S)

    def _target(self, coordinator: Coordinator) -> str | None:
        """Return the requested host, or else the one that an earlier run has chosen, or else the next eligible one."""
        if self.host:
            return self.host
        return coordinator.records.require_cluster().vip_holder or vip.successor(coordinator)


def phases(arguments: VipMoveArguments, _: Coordinator) -> tuple[Phase, ...]:
    return (MoveVirtualIP(arguments.host),)


def check(arguments: VipMoveArguments, coordinator: Coordinator) -> None:
    """Raise Refused if the cluster has no virtual IP or the target host is not eligible."""
    require_virtual_ip(coordinator)
    if coordinator.records.require_cluster().announces_vip:
        raise Refused(
            "cannot move the virtual IP: with vip.mode bgp, every healthy control-plane host announces it",
            "run `kfctl vip status` to list them; a host withdraws the address by itself before a restart or reboot",
        )
    if not arguments.host:
        if not vip.successor(coordinator):
            raise Refused("no other host is eligible for the virtual IP", "run `kfctl vip status` to see why")
        return
    host = coordinator.records.require_host(arguments.host)
    if host.role != CONTROL_PLANE or not reaches(host, "node"):
        raise Refused(f"{host.name} is not a control-plane host of the cluster", "run `kfctl nodes` to list the hosts")
    blocker = vip.blocker(coordinator, host.name)
    if blocker and vip.holders(coordinator) != [host.name]:
        raise Refused(f"{host.name} cannot take the virtual IP: {blocker}", "run `kfctl vip status` for details")


def require_virtual_ip(coordinator: Coordinator) -> None:
    """Raise Refused if the cluster has no virtual IP."""
    if coordinator.records.require_bootstrapped_cluster().cluster.vip is None:
        raise Refused(
            "the cluster has no virtual IP", "set `vip` in cluster.yaml, and run `kfctl apply -f cluster.yaml`"
        )


OPERATION_TYPE: OperationType[VipMoveArguments] = OperationType(
    name="vip-move",
    arguments=VipMoveArguments,
    title=lambda arguments: f"Move the virtual IP to {arguments.host or 'the next host'}",
    phases=phases,
    needs=concurrency.VIP,
    admission=Admission(check=check),
    lifecycle=Lifecycle(on_end=vip.clear_preferences),
)
