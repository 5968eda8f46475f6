"""kube-proxy's pods that have ended in an upgrade make room for their successors at once.

An old kubelet lets such a pod linger for ten seconds to a minute. Until it has gone its node has no kube-proxy, and
sends to pods that a drain has moved meanwhile.
"""

from __future__ import annotations

import asyncio

from kubefort.errors import KubefortError
from kubefort.model.versions import parse
from kubefort.system import log

from kubefort_coordinator.clients.kubernetes.client import KubernetesClient
from kubefort_coordinator.clients.kubernetes.drain import LAST_PHASE, is_stuck_terminating
from kubefort_coordinator.context import Coordinator

LOG = log.get("lingering")
POLL_INTERVAL_S = 0.5
BACKOFF_FACTOR = 5
"""Times as long as a look took: the list has a pod for each node."""


def is_due(coordinator: Coordinator) -> bool:
    """Whether an upgrade is replacing kube-proxy on such kubelets."""
    record = coordinator.records.cluster()
    plan = record.upgrade if record else None
    if plan is None or plan.done or not plan.adopted or parse(plan.old).minor >= LAST_PHASE:
        return False
    return any(each.state.status == "running" for each in coordinator.records.operations())


async def remove(kubernetes: KubernetesClient) -> None:
    """Raises what the client raises."""
    for pod in await kubernetes.list("Pod", "kube-system", labels="k8s-app=kube-proxy"):
        if is_stuck_terminating(pod):
            await kubernetes.delete("Pod", pod["metadata"]["name"], "kube-system", force=True)


async def run(coordinator: Coordinator) -> None:
    """For ever."""
    while True:
        seen, begun = coordinator.changed.count, coordinator.monotonic()
        if not is_due(coordinator):
            await coordinator.changed.wait(seen)
            await asyncio.sleep(POLL_INTERVAL_S)
            continue
        try:
            await remove(coordinator.kubernetes())
        except KubefortError as error:
            LOG.info("left to kubelet", why=error.message)
        await asyncio.sleep(max(POLL_INTERVAL_S, BACKOFF_FACTOR * (coordinator.monotonic() - begun)))
