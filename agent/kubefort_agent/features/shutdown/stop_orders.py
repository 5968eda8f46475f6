"""Remember the priority and the sidecars of each pod, so that a shutdown without the API server keeps the order.

Nothing on a host stores a pod's priority, and the kubelet answers only callers whom the API server has authorized.
Neither value can change, so the agent asks once for each pod. The answers are in /run: after a boot, the kubelet
cannot start the pods without the API server either.
"""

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
    waits_at_boot = True
    interval_s = 10.0
    _last_token: object = None

    async def check(self) -> None:
        spec = self._spec()
        tasks = self._host.containerd.tasks()
        if spec is None or not spec.reaches("node") or not tasks:
            return
        # Learn again only when a container starts or ends, and once in each period of RETRY_S.
        retry_period = self._clock() // RETRY_S
        token = (tasks, retry_period)
        if token == self._last_token:
            return
        with contextlib.suppress(Unavailable):  # the probes of containerd and of the API server report that
            await learn(self._host, spec)
            self._last_token = token


def load(host: Host) -> dict[str, pod_stop.StopOrder]:
    """Return the saved orders by the UID of the pod, or none if they cannot be read."""
    try:
        return decode(host.path(FILE).read_bytes(), dict[str, pod_stop.StopOrder], str(FILE))
    except OSError, InvalidInput:
        return {}


async def learn(host: Host, spec: NodeSpec) -> None:
    """Save the orders of the running pods that have none. A pod that cannot be read affects no other.

    Raises Unavailable if containerd or the API server does not answer, and OSError.
    """
    saved_orders = load(host)
    running_pods = await pod_stop.running(host, saved_orders)
    # A pod that has no running container at the moment keeps its order while the kubelet has a directory for it.
    existing_uids = set(files.visible(host.path(paths.KUBELET / "pods")))
    existing_uids.update(pod.uid for pod in running_pods)
    orders = {uid: order for uid, order in saved_orders.items() if uid in existing_uids}
    try:
        for pod in running_pods:
            if pod.uid in orders:
                continue
            # Look the pod up by name, because a static pod has another UID in the API.
            path = f"/api/v1/namespaces/{pod.namespace}/pods/{pod.name}?resourceVersion=0"
            with contextlib.suppress(InvalidInput):
                pod_object = await kubelet_api.read(host, spec, path, MAX_POD_BYTES)
                if "spec" in pod_object:
                    orders[pod.uid] = pod_stop.stop_order(pod_object["spec"])
    finally:
        if orders != saved_orders:
            files.write(host.path(FILE), encode(orders))
