"""Record the result of a host's self-upgrade. This also happens if the operation was aborted."""

from __future__ import annotations

from kubefort.model.reasons import SELF_UPGRADE_ROLLED_BACK
from kubefort.model.status import NodeStatus

from kubefort_coordinator.core.checks import vip
from kubefort_coordinator.core.context import Coordinator


def evaluate(coordinator: Coordinator, name: str, status: NodeStatus) -> None:
    """Finish the self-upgrade if the host is healthy on the new version, or has rolled back automatically."""
    host = coordinator.records.host(name)
    if (
        host is None
        or host.self_upgrade is None
        or status.observed_generation < coordinator.publisher.spec(name).generation
    ):
        return
    vip_unresponsive = host in vip.candidates(coordinator) and vip.reported(coordinator, name) is None
    if rolled_back := status.pending_with(SELF_UPGRADE_ROLLED_BACK):
        failure = rolled_back[0].message
        coordinator.publisher.update_host(name, self_upgrade=None, self_upgrade_error=failure)
        coordinator.events.record(name, "SelfUpgradeFailed", f"{name} {failure}", warning=True)
    elif status.version == host.self_upgrade.version and status.healthy and not vip_unresponsive:
        coordinator.publisher.update_host(name, self_upgrade=None)
        coordinator.events.record(name, "SelfUpgraded", f"{name} was upgraded to Kubefort {status.version}")
