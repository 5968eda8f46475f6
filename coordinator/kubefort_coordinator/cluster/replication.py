"""Decide when a coordinator that runs alone, although the cluster is set to `store: etcd`, returns to etcd.

The setting is what the operator wants. A self-upgrade, an etcd restore and a takeover leave etcd without changing it.
"""

from __future__ import annotations

import kubefort
from kubefort.model.operation import StoreArguments

from kubefort_coordinator.cluster.health import host_health
from kubefort_coordinator.cluster.self_upgrade import version_of
from kubefort_coordinator.context import Coordinator

MIN_CONTROL_PLANES = 3
RETRY_AFTER_S = 600.0
"""Seconds before a failed return to etcd is repeated."""


def wanted(coordinator: Coordinator) -> bool:
    """Return whether the cluster is set to run a coordinator on every control-plane host."""
    record = coordinator.records.cluster()
    return record is not None and record.bootstrapped and record.cluster.store == "etcd"


def blocker(coordinator: Coordinator) -> str:
    """Return what must happen before the state can return to etcd, completing "waiting for ...", or ""."""
    planes = coordinator.hosts.control_planes("node")
    if len(planes) < MIN_CONTROL_PLANES:
        return f"{MIN_CONTROL_PLANES} control-plane hosts (found {len(planes)})"
    if coordinator.records.settings().address not in [host.address for host in planes]:
        return "the coordinator to run on a control-plane host"
    stacked = not coordinator.records.require_cluster().cluster.external_etcd
    for host in planes:
        if coordinator.sessions.session(host.name).connections <= 0:
            return f"the agent on {host.name} to connect"
        if stacked and host.etcd is None:
            return f"{host.name} to rejoin etcd"
        # An older coordinator may be unable to read what a newer one writes.
        if host.self_upgrade is not None or version_of(coordinator, host.name) != kubefort.__version__:
            return f"{host.name} to run Kubefort {kubefort.__version__}"
    return ""


async def return_due(coordinator: Coordinator) -> StoreArguments | None:
    """Return the arguments to move the state back to etcd, if all its hosts are healthy and no operation is running."""
    if coordinator.store_kind == "etcd" or not wanted(coordinator) or blocker(coordinator):
        return None
    states = [each.state for each in coordinator.records.operations()]
    if any(each.status == "running" for each in states):
        return None
    last = next((each for each in reversed(states) if each.kind in ("store", "self-upgrade", "etcd-restore")), None)
    if last is not None and (last.status == "paused" or (last.kind, last.status) == ("store", "aborted")):
        return None  # an operator stopped it
    failed = last.ended if last is not None and (last.kind, last.status) == ("store", "failed") else None
    if failed is not None and 0 <= coordinator.clock() - failed < RETRY_AFTER_S:
        return None
    unhealthy = any(host_health.healthy(coordinator, host.name) for host in coordinator.hosts.control_planes())
    return None if unhealthy else StoreArguments("etcd")
