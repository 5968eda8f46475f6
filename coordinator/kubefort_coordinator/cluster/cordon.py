"""Nodes from which pods are kept while something is done to their host, and how they were before."""

from __future__ import annotations

import asyncio

from kubefort.errors import KubefortError
from kubefort.model.operation import DrainSettings
from kubefort.model.versions import parse
from kubefort.system import log

from kubefort_coordinator.clients.kubernetes import drain
from kubefort_coordinator.context import Coordinator
from kubefort_coordinator.desired.render import version_of
from kubefort_coordinator.state.records import Cordon

LOG = log.get("cordons")
RETRY_INTERVAL_S = 5.0
BATCH_DELAY_S = 0.1


async def set_unschedulable(coordinator: Coordinator, name: str, unschedulable: bool) -> bool:
    """Cordon or uncordon a node; False where there is none. Raises what the client raises."""
    kubernetes = coordinator.kubernetes()
    node = await kubernetes.get("Node", name)
    if node is None:
        return False
    if bool((node.get("spec") or {}).get("unschedulable")) != unschedulable:
        await kubernetes.patch_node(name, {"spec": {"unschedulable": unschedulable or None}})
    return True


async def hold(coordinator: Coordinator, name: str, *, keep: bool = False) -> Cordon:
    """Cordon a node, and write down before that how it was."""
    cordon = coordinator.records.require_host(name).cordon
    if cordon is None:
        node = await coordinator.kubernetes().get("Node", name)
        before = bool(((node or {}).get("spec") or {}).get("unschedulable"))
        cordon = Cordon(before, keep)
        coordinator.publisher.update_host(name, cordon=cordon)
        coordinator.events.record(name, "Cordoned", f"{name} takes no new pods")
    await set_unschedulable(coordinator, name, True)
    return cordon


async def release(coordinator: Coordinator, name: str) -> None:
    """Put a node back to how it was before `hold`."""
    host = coordinator.records.host(name)
    coordinator.timers.reset("drain", name)
    if host is None or host.cordon is None:
        return
    if not host.cordon.was_cordoned and not host.cordon.keep:
        await set_unschedulable(coordinator, name, False)
        coordinator.events.record(name, "Uncordoned", f"{name} takes pods again")
    coordinator.publisher.update_host(name, cordon=None)


async def evict_pods(coordinator: Coordinator, name: str, settings: DrainSettings) -> str:
    """Make the pods of a held node leave: what is waited for, "" when they have. Raises KubefortError when it is late
    and `settings` say so, or where a pod may not be moved."""
    kubernetes = coordinator.kubernetes()
    pods = await drain.pods_of(kubernetes, name)
    left = settings.timeout_s - coordinator.timers.elapsed("drain", name)
    if not pods or (left <= 0 and settings.on_timeout == "ignore"):
        return ""
    if left <= 0 and settings.on_timeout == "delete":
        return _first(await drain.delete(kubernetes, pods))
    refusals = [sentence for pod in pods if (sentence := drain.eviction_blocker(pod, settings))]
    if refusals:
        raise KubefortError(f"{name} cannot be drained: {'; '.join(refusals[:5])}", "move them yourself, or allow it")
    record = coordinator.records.require_cluster()
    oldest = min(parse(version_of(record, each)) for each in coordinator.hosts.control_planes())
    waits = await drain.evict(kubernetes, pods, oldest)
    if left <= 0:
        coordinator.timers.reset("drain", name)
        raise KubefortError(
            f"{name} is not empty after {settings.timeout_s:.0f} s, still waiting for {_first(waits)}",
            "add replicas or relax the PodDisruptionBudget, or pass --on-drain-timeout=delete or =ignore; then resume",
        )
    return _first(waits)


def _first(waits: list[str]) -> str:
    more = f" (and {len(waits) - 1} more)" if len(waits) > 1 else ""
    return waits[0] + more


def orphaned(coordinator: Coordinator) -> list[str]:
    """Hosts whose node we hold although no running operation is about them."""
    busy = {
        name for record in coordinator.records.operations() if record.state.status == "running" for name in record.hosts
    }
    return [host.name for host in coordinator.records.hosts() if host.cordon is not None and host.name not in busy]


async def run(coordinator: Coordinator) -> None:
    """For ever: nodes that an operation left held when it failed, was aborted or paused, get their state back."""
    while True:
        seen = coordinator.changed.count
        names = orphaned(coordinator)
        for name in names:
            try:
                await release(coordinator, name)
            except KubefortError as error:
                LOG.warning("the node is still cordoned", host=name, why=error.message)
        await coordinator.changed.wait(seen, RETRY_INTERVAL_S if orphaned(coordinator) else None)
        await asyncio.sleep(BATCH_DELAY_S)  # changes come in crowds, and this looks at every host
