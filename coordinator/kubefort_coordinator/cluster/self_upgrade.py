"""The end of a host's trial of another version of Kubefort; it comes also where the operation was aborted."""

from __future__ import annotations

from kubefort.model.reasons import SELF_UPGRADE_ROLLED_BACK
from kubefort.model.status import NodeStatus

from kubefort_coordinator.cluster import vip
from kubefort_coordinator.context import Coordinator


def version_of(coordinator: Coordinator, name: str) -> str:
    """Of a host's agent, as it said last; "" where it said nothing."""
    status = coordinator.sessions.session(name).status
    return status.version if status else ""


def evaluate(coordinator: Coordinator, name: str, status: NodeStatus) -> None:
    """End the trial where the host is well with the new version, or has gone back by itself."""
    host = coordinator.records.host(name)
    if (
        host is None
        or host.self_upgrade is None
        or status.observed_generation < coordinator.publisher.spec(name).generation
    ):
        return
    silent = host in vip.candidates(coordinator) and vip.reported(coordinator, name) is None
    if rolled_back := status.pending_with(SELF_UPGRADE_ROLLED_BACK):
        failure = rolled_back[0].message
        coordinator.publisher.update_host(name, self_upgrade=None, self_upgrade_error=failure)
        coordinator.events.record(name, "SelfUpgradeFailed", f"{name} {failure}", warning=True)
    elif status.version == host.self_upgrade.version and status.healthy and not silent:
        coordinator.publisher.update_host(name, self_upgrade=None)
        coordinator.events.record(name, "SelfUpgraded", f"{name} has Kubefort {status.version}")
