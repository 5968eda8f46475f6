"""Remember the priority and the sidecars of each pod, so that a shutdown without the API server keeps the order.

Nothing on a host stores a pod's priority, and the kubelet answers only callers whom the API server has authorized.
Neither value can change, so the agent asks once for each pod. The answers are in /run: after a boot, the kubelet
cannot start the pods without the API server either.
"""

from __future__ import annotations

import contextlib

from kubefort.errors import InvalidInput, Unavailable
from kubefort.model.document import decode, encode
from kubefort.model.hosts.spec import NodeSpec
from kubefort.system import files, paths

from kubefort_agent.core.link import kubelet_api
from kubefort_agent.core.watchers.watcher import HostWatcher
from kubefort_agent.features.shutdown import pod_stop
from kubefort_agent.system import Host

FILE = paths.RUN / "shutdown-pods.json"
MAX_POD_BYTES = 1 << 20
RETRY_S = 300.0
"""Seconds after which to ask again for a pod that the API server did not return, if no container has changed."""


class StopOrderWatcher(HostWatcher):
    """Asks containerd and the API server only after containers have started or ended."""

    name = "stop-orders"
    interval_s = 10.0
    _seen: object = None

    async def check(self) -> None:
        spec = self._spec()
        tasks = self._host.containerd.tasks()
        seen = (tasks, self._clock() // RETRY_S)
        if spec is not None and spec.reaches("node") and tasks and seen != self._seen:
            with contextlib.suppress(Unavailable):  # the probes of containerd and of the API server report that
                await learn(self._host, spec)
                self._seen = seen


def load(host: Host) -> dict[str, pod_stop.StopOrder]:
    """Return the saved orders by the UID of the pod, or none if they cannot be read."""
    try:
        return decode(host.path(FILE).read_bytes(), dict[str, pod_stop.StopOrder], str(FILE))
    except (OSError, InvalidInput):
        return {}


async def learn(host: Host, spec: NodeSpec) -> None:
    """Save the orders of the running pods that have none. A pod that cannot be read affects no other.

    Raises Unavailable if containerd or the API server does not answer, and OSError.
    """
    saved = load(host)
    running = await pod_stop.running(host, saved)
    existing = {*files.visible(host.path(paths.KUBELET / "pods")), *(each.uid for each in running)}
    orders = {uid: order for uid, order in saved.items() if uid in existing}
    try:
        for each in (each for each in running if each.uid not in orders):
            with contextlib.suppress(InvalidInput):
                # By name, because a static pod has another UID in the API.
                path = f"/api/v1/namespaces/{each.namespace}/pods/{each.name}?resourceVersion=0"
                if "spec" in (pod := await kubelet_api.read(host, spec, path, MAX_POD_BYTES)):
                    orders[each.uid] = pod_stop.stop_order(pod["spec"])
    finally:
        if orders != saved:
            files.write(host.path(FILE), encode(orders))
