"""Write into EndpointSlices that pods are not ready, while no controller manager works that would do so.

The result is what the EndpointSlice controller writes (k8s.io/endpointslice, podToEndpoint), so the next controller
manager has nothing to undo. It also corrects any slice whose pod has become ready again.
"""

import asyncio
from collections.abc import Collection, Sequence
from typing import NamedTuple

from kubefort.errors import Unavailable
from kubefort.model.document import Object
from kubefort.system import log

from kubefort_coordinator.core.clients.kubernetes.client import ApiError, KubernetesClient
from kubefort_coordinator.core.clients.kubernetes.paths import SERVICE_NAME

LOG = log.get("dead-hosts")

API_VERSION = "discovery.k8s.io/v1"
AT_ONCE = 16
_MANAGED_BY = "endpointslice.kubernetes.io/managed-by"
_CONTROLLER = "endpointslice-controller.k8s.io"
_TRIGGER_TIME = "endpoints.kubernetes.io/last-change-trigger-time"
"""kube-proxy measures its own delay from the time in this annotation."""


class ManagerLease(NamedTuple):
    """The leader-election lease of the controller managers. Kubefort only reads it. A missing field is None."""

    holder: str | None
    renew_time: str | None


async def manager_lease(api: KubernetesClient) -> ManagerLease:
    """Read the controller managers' lease. Raises the client's errors."""
    lease = await api.get("Lease", "kube-controller-manager", "kube-system", "coordination.k8s.io/v1") or {}
    spec = lease.get("spec", {})
    return ManagerLease(spec.get("holderIdentity"), spec.get("renewTime"))


def is_manager_working(earlier: ManagerLease, later: ManagerLease) -> bool:
    """Return whether one controller manager has kept renewing the lease. A new holder needs seconds to start."""
    return later.holder == earlier.holder and later.renew_time != earlier.renew_time


def with_pods_not_ready(endpoint_slice: Object, pod_uids: Collection[str], service: Object) -> list[Object]:
    """Return the endpoints of a Service's slice as they must be once these pods are not ready."""
    publishes_not_ready = bool(service["spec"].get("publishNotReadyAddresses"))
    endpoints = []
    for endpoint in endpoint_slice["endpoints"]:
        if _pod_uid(endpoint) not in pod_uids:
            endpoints.append(endpoint)
            continue
        changed = dict(endpoint)
        changed["conditions"] = {**endpoint.get("conditions", {}), "ready": publishes_not_ready, "serving": False}
        if not publishes_not_ready:
            changed.pop("hints", None)  # only a ready endpoint has topology hints
        endpoints.append(changed)
    return endpoints


def _pod_uid(endpoint: Object) -> str | None:
    uid: str | None = (endpoint.get("targetRef") or {}).get("uid")
    return uid


def _must_change(endpoint_slice: Object, pod_uids: Collection[str]) -> bool:
    """Return whether a slice has one of the pods, and belongs to the controller manager and no other controller."""
    labels = endpoint_slice["metadata"].get("labels") or {}
    if labels.get(_MANAGED_BY) != _CONTROLLER or not labels.get(SERVICE_NAME):
        return False
    return any(_pod_uid(endpoint) in pod_uids for endpoint in endpoint_slice.get("endpoints") or ())


async def publish_not_ready(
    api: KubernetesClient, slices: Sequence[Object], pods: Sequence[Object], not_ready_since: str
) -> None:
    """Write into those of `slices` that have one of `pods` that it is not ready. Raises the client's errors.

    `not_ready_since` is the lastTransitionTime of the pods' condition Ready.
    """
    pod_uids = {pod["metadata"]["uid"] for pod in pods}
    slots = asyncio.Semaphore(AT_ONCE)

    async def publish(endpoint_slice: Object) -> None:
        metadata = endpoint_slice["metadata"]
        async with slots:
            service = await api.get("Service", metadata["labels"][SERVICE_NAME], metadata["namespace"])
            if service is None:
                return
            patch = {
                "metadata": {"annotations": {_TRIGGER_TIME: not_ready_since}},
                "endpoints": with_pods_not_ready(endpoint_slice, pod_uids, service),
            }
            await patch_unless_changed(api, "EndpointSlice", API_VERSION, endpoint_slice, patch)

    outdated = [endpoint_slice for endpoint_slice in slices if _must_change(endpoint_slice, pod_uids)]
    await asyncio.gather(*map(publish, outdated))


async def patch_unless_changed(
    api: KubernetesClient, kind: str, api_version: str, as_read: Object, patch: Object
) -> bool:
    """Apply a merge patch to an object, unless it has changed since it was read. Return whether it was applied."""
    metadata = as_read["metadata"]
    guarded_metadata = {**patch.get("metadata", {}), "resourceVersion": metadata["resourceVersion"]}
    guarded_patch = {**patch, "metadata": guarded_metadata}
    try:
        await api.patch(kind, metadata["name"], guarded_patch, metadata["namespace"], api_version)
    except ApiError:  # its owner was faster, it is gone, or an admission policy protects it
        return False
    except Unavailable as error:  # a webhook that is down for one object must not keep others from being written
        LOG.info("cannot change an object", kind=kind, name=metadata["name"], error=error.message)
        return False
    return True
