"""Take a node's pods out of their Services by marking them not ready, as the node lifecycle controller does later.

A kubelet that is alive writes the true status back within about ten seconds (pkg/kubelet/status, needsReconcile).
"""

from __future__ import annotations

import asyncio
import time
from collections import defaultdict
from collections.abc import Collection, Iterable, Sequence

from kubefort.errors import Unavailable
from kubefort.model.document import Object

from kubefort_coordinator.core.clients.kubernetes.client import FIELD_MANAGER, ApiError, KubernetesClient
from kubefort_coordinator.core.clients.kubernetes.paths import KNOWN, SERVICE_NAME, object_path
from kubefort_coordinator.core.clients.kubernetes.workloads import pod_ready
from kubefort_coordinator.core.util.fan_out import fan_out

REASON = "KubefortHostUnreachable"
AT_ONCE = 16
NAMESPACE_S = 3.0
_STRATEGIC = "application/strategic-merge-patch+json"
_NOT_PERSISTENT = {"name", "configMap", "csi", "downwardAPI", "emptyDir", "hostPath", "image", "projected", "secret"}
"""The fields of a volume that does not outlast its pod, or belongs to the node. Any other kind counts as persistent."""


def removable(pods: Iterable[Object], slices: Iterable[Object], silent: Collection[str]) -> list[Object]:
    """Return those of `pods` that are in a Service, and whose Services all have a ready endpoint on another node.

    The nodes `silent` do not count. Pods with a persistent volume stay, because their operators fail over on readiness.
    """
    backed = defaultdict[tuple[str, str], set[object]](set)
    served = set[object]()
    for each in slices:
        namespace = each["metadata"]["namespace"]
        service = namespace, (each["metadata"].get("labels") or {}).get(SERVICE_NAME), each.get("addressType")
        for endpoint in each.get("endpoints") or ():
            if (endpoint.get("conditions") or {}).get("ready") is not False:
                backed[namespace, (endpoint.get("targetRef") or {}).get("name", "")].add(service)
                served |= set() if endpoint.get("nodeName") in silent else {service}
    return [
        pod
        for pod in pods
        if pod_ready(pod) and all(set(volume) <= _NOT_PERSISTENT for volume in pod["spec"].get("volumes") or ())
        if (services := backed.get((pod["metadata"]["namespace"], pod["metadata"]["name"]))) and services <= served
    ]


async def removable_on(api: KubernetesClient, node: str, silent: Collection[str]) -> list[Object]:
    """Return `removable` for a node. Raises the client's errors.

    A namespace whose EndpointSlices cannot be read within NAMESPACE_S is left to the node lifecycle controller.
    """
    pods = defaultdict[str, list[Object]](list)
    query = {"fieldSelector": f"spec.nodeName={node}"}
    async for page in api.chunks("/api/v1/pods", query, reduce=True, cached=True):  # etcd would scan all pods
        for pod in filter(pod_ready, page["items"]):
            pods[pod["metadata"]["namespace"]].append(pod)

    async def within_namespace(name: str) -> list[Object]:
        return removable(pods[name], await api.list("EndpointSlice", name, "discovery.k8s.io/v1"), {node, *silent})

    answers = await fan_out(pods, within_namespace, timeout=NAMESPACE_S)
    if answers.failures and not answers.results:
        raise Unavailable(f"cannot read the EndpointSlices for the pods of {node}")
    return [pod for found in answers.results.values() for pod in found]


async def remove(api: KubernetesClient, pods: Sequence[Object], message: str) -> list[Object]:
    """Mark pods not ready, and return those that had not changed since they were read. Raises Unavailable."""
    condition = {"type": "Ready", "status": "False", "reason": REASON, "message": message}
    condition["lastTransitionTime"] = time.strftime("%Y-%m-%dT%H:%M:%SZ", time.gmtime())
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
        marked.append(pod)

    await asyncio.gather(*map(mark, pods))
    return marked
