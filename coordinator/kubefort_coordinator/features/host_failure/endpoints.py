"""Take a node's pods out of their Services by marking them not ready, as the node lifecycle controller does later.

A kubelet that is alive writes the true status back within about ten seconds (pkg/kubelet/status, needsReconcile).
"""

import asyncio
from collections import defaultdict
from collections.abc import Collection, Iterable, Sequence
from typing import NamedTuple

from kubefort.errors import Unavailable
from kubefort.model.document import Object
from kubefort.system import log

from kubefort_coordinator.core.clients.kubernetes.client import FIELD_MANAGER, ApiError, KubernetesClient
from kubefort_coordinator.core.clients.kubernetes.paths import KNOWN, SERVICE_NAME, object_path
from kubefort_coordinator.core.util.fan_out import fan_out
from kubefort_coordinator.lifecycle.workloads import eviction as drain
from kubefort_coordinator.lifecycle.workloads.controllers import pod_ready

LOG = log.get("dead-hosts")

REASON = "KubefortHostUnreachable"
AT_ONCE = 16
NAMESPACE_S = 3.0
_STRATEGIC = "application/strategic-merge-patch+json"
_NOT_PERSISTENT = {"name", "configMap", "csi", "downwardAPI", "emptyDir", "hostPath", "image", "projected", "secret"}
"""The fields of a volume that does not outlast its pod, or belongs to the node. Any other kind counts as persistent."""


class _ServiceKey(NamedTuple):
    """A Service in one address family. Each family needs an endpoint of its own."""

    namespace: str
    name: str | None
    address_type: str | None


def removable(pods: Iterable[Object], slices: Iterable[Object], silent: Collection[str]) -> list[Object]:
    """Return those of `pods` that are in a Service, and whose Services all have a ready endpoint on another node.

    The nodes `silent` do not count. Pods with a persistent volume stay, because their operators fail over on readiness.
    """
    services_by_pod: defaultdict[tuple[str, str], set[_ServiceKey]] = defaultdict(set)  # by (namespace, name)
    served_elsewhere: set[_ServiceKey] = set()
    for endpoint_slice in slices:
        namespace = endpoint_slice["metadata"]["namespace"]
        labels = endpoint_slice["metadata"].get("labels") or {}
        service = _ServiceKey(namespace, labels.get(SERVICE_NAME), endpoint_slice.get("addressType"))
        for endpoint in _ready_endpoints(endpoint_slice):
            pod_name = (endpoint.get("targetRef") or {}).get("name", "")
            services_by_pod[namespace, pod_name].add(service)
            if endpoint.get("nodeName") not in silent:
                served_elsewhere.add(service)

    removable_pods = []
    for pod in pods:
        if not pod_ready(pod) or _has_persistent_volume(pod):
            continue
        services = services_by_pod.get((pod["metadata"]["namespace"], pod["metadata"]["name"]))
        if services and services.issubset(served_elsewhere):
            removable_pods.append(pod)
    return removable_pods


def _ready_endpoints(endpoint_slice: Object) -> list[Object]:
    """Return the ready endpoints of an EndpointSlice. In that API, one without the condition is ready."""
    endpoints = endpoint_slice.get("endpoints") or ()
    return [endpoint for endpoint in endpoints if (endpoint.get("conditions") or {}).get("ready") is not False]


def _has_persistent_volume(pod: Object) -> bool:
    return any(not _NOT_PERSISTENT.issuperset(volume) for volume in pod["spec"].get("volumes") or ())


class RemovablePods(NamedTuple):
    """Pods that may leave their Services, and the EndpointSlices that have an endpoint on their node."""

    pods: list[Object]
    slices: list[Object]


async def removable_on(api: KubernetesClient, node: str, silent: Collection[str]) -> RemovablePods:
    """Return the `removable` pods on a node. Raises the client's errors.

    A namespace whose EndpointSlices cannot be read within NAMESPACE_S is left to the node lifecycle controller.
    """
    pods_by_namespace: defaultdict[str, list[Object]] = defaultdict(list)
    query = {"fieldSelector": f"spec.nodeName={node}"}
    # From the API server's cache, because etcd would scan all pods.
    async for page in api.chunks("/api/v1/pods", query, reduce=True, cached=True):
        for pod in page["items"]:
            if pod_ready(pod):
                pods_by_namespace[pod["metadata"]["namespace"]].append(pod)

    async def removable_in(namespace: str) -> RemovablePods:
        slices = await api.list("EndpointSlice", namespace, "discovery.k8s.io/v1")
        pods = removable(pods_by_namespace[namespace], slices, {node, *silent})
        slices_of_node = [endpoint_slice for endpoint_slice in slices if _has_endpoint_on(endpoint_slice, node)]
        return RemovablePods(pods, slices_of_node)

    answers = await fan_out(pods_by_namespace, removable_in, timeout=NAMESPACE_S)
    if answers.failures and not answers.results:
        raise Unavailable(f"cannot read the EndpointSlices for the pods of {node}")
    in_all_namespaces = RemovablePods(pods=[], slices=[])
    for in_namespace in answers.results.values():
        in_all_namespaces.pods.extend(in_namespace.pods)
        in_all_namespaces.slices.extend(in_namespace.slices)
    return in_all_namespaces


def _has_endpoint_on(endpoint_slice: Object, node: str) -> bool:
    return any(endpoint.get("nodeName") == node for endpoint in _ready_endpoints(endpoint_slice))


async def remove(api: KubernetesClient, pods: Sequence[Object], message: str, now: str) -> list[Object]:
    """Mark pods not ready, and return those for which that succeeded. One that has changed since it was read stays.

    `now` is the time in the API's format, such as "2027-01-05T06:00:00Z".
    """
    condition = {"type": "Ready", "status": "False", "reason": REASON, "message": message, "lastTransitionTime": now}
    marked = []
    slots = asyncio.Semaphore(AT_ONCE)

    async def mark(pod: Object) -> None:
        metadata = pod["metadata"]
        path = object_path("v1", KNOWN["v1", "Pod"], metadata["namespace"], metadata["name"])
        patch = {"metadata": {"resourceVersion": metadata["resourceVersion"]}, "status": {"conditions": [condition]}}
        try:
            async with slots:
                await api.request("PATCH", f"{path}/status?fieldManager={FIELD_MANAGER}", patch, _STRATEGIC)
        except ApiError:  # it has changed or is gone, or an admission policy protects it
            return
        except Unavailable as error:  # a webhook that is down for one pod must not hide which others were marked
            LOG.info("cannot mark a pod not ready", pod=drain.full_name(pod), error=error.message)
            return
        marked.append(pod)

    await asyncio.gather(*map(mark, pods))
    return marked
