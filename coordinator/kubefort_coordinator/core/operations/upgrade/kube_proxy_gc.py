"""Force-delete kube-proxy pods that are stuck terminating during an upgrade, so that their replacements can start.

An old kubelet takes ten seconds to a minute to remove such a pod. Until then the node has no kube-proxy, and keeps
sending traffic to pods that a drain has evicted in the meantime.
"""

from __future__ import annotations

import asyncio

from kubefort.errors import KubefortError
from kubefort.model.versions import parse
from kubefort.system import log

from kubefort_coordinator.core.clients.kubernetes.client import KubernetesClient
from kubefort_coordinator.core.clients.kubernetes.drain import LAST_PHASE, is_stuck_terminating
from kubefort_coordinator.core.context import Coordinator

LOG = log.get("kube-proxy-gc")
POLL_INTERVAL_S = 0.5
BACKOFF_FACTOR = 5
"""Sleep this multiple of the last poll's duration, to limit API load: the list has one pod per node."""


def is_due(coordinator: Coordinator) -> bool:
    """Return whether an upgrade is replacing kube-proxy on kubelets that have this delay."""
    record = coordinator.records.cluster()
    plan = record.upgrade if record else None
    if plan is None or plan.done or not plan.adopted or parse(plan.old).minor >= LAST_PHASE:
        return False
    return any(each.state.status == "running" for each in coordinator.records.operations())


async def remove(kubernetes: KubernetesClient) -> None:
    """Force-delete the kube-proxy pods that are stuck terminating. Raises the API client's errors."""
    for pod in await kubernetes.list("Pod", "kube-system", labels="k8s-app=kube-proxy"):
        if is_stuck_terminating(pod):
            await kubernetes.delete("Pod", pod["metadata"]["name"], "kube-system", force=True)


async def run(coordinator: Coordinator) -> None:
    """Delete stuck pods whenever an upgrade needs it. Runs until cancelled."""
    while True:
        seen, begun = coordinator.changed.count, coordinator.monotonic()
        if not is_due(coordinator):
            await coordinator.changed.wait(seen)
            await asyncio.sleep(POLL_INTERVAL_S)
            continue
        try:
            await remove(coordinator.kubernetes())
        except KubefortError as error:
            LOG.info("cannot delete terminating kube-proxy pods, leaving them to kubelet", error=error.message)
        await asyncio.sleep(max(POLL_INTERVAL_S, BACKOFF_FACTOR * (coordinator.monotonic() - begun)))
