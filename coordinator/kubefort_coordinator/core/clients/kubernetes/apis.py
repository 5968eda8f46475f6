"""APIs that Kubernetes has removed, and the objects that still use them.

Source: kubernetes.io/docs/reference/using-api/deprecation-guide. Stored objects survive the removal of an API version,
but charts, manifests and clients that use the old version fail. The table has only what an upgrade can still remove.
"""

from __future__ import annotations

import json
from dataclasses import dataclass

from kubefort.errors import Unavailable
from kubefort.model.document import Object

from kubefort_coordinator.core.clients.kubernetes.client import KubernetesClient

_APPLIED = "kubectl.kubernetes.io/last-applied-configuration"


@dataclass(frozen=True)
class RemovedApi:
    """A removed API. `minor` is the first release without it."""

    minor: int
    api_version: str
    kind: str
    successor: str


REMOVED = tuple(
    RemovedApi(32, "flowcontrol.apiserver.k8s.io/v1beta3", kind, "flowcontrol.apiserver.k8s.io/v1")
    for kind in ("FlowSchema", "PriorityLevelConfiguration")
)


def removed_between(current: int, target: int) -> list[RemovedApi]:
    """Return the APIs that minor version `current` serves and `target` does not."""
    return [api for api in REMOVED if current < api.minor <= target]


def uses_version(item: Object, api_version: str) -> bool:
    """Return whether a client last applied the object, or manages any of its fields, with this API version."""
    metadata = item["metadata"]
    managers = metadata.get("managedFields") or []
    # Ignore the built-in controllers, which are upgraded together with the cluster.
    external = (
        each for each in managers if not str(each.get("manager", "")).startswith(("kube-", "kubelet", "api-priority-"))
    )
    if any(each.get("apiVersion") == api_version for each in external):
        return True
    try:
        applied = json.loads((metadata.get("annotations") or {}).get(_APPLIED, "{}"))
    except ValueError:
        return False
    return isinstance(applied, dict) and applied.get("apiVersion") == api_version


async def objects_using(kubernetes: KubernetesClient, api: RemovedApi) -> list[str]:
    """Return namespace/name of the objects managed through this API."""
    try:
        found = await kubernetes.list(api.kind, api_version=api.api_version)
    except Unavailable:  # this cluster does not serve the API
        return []
    return [_name(item) for item in found if uses_version(item, api.api_version)]


def _name(item: Object) -> str:
    metadata = item["metadata"]
    return "/".join(filter(None, (metadata.get("namespace"), metadata["name"])))
