"""APIs that Kubernetes has removed, and the objects that still use them.

Source: kubernetes.io/docs/reference/using-api/deprecation-guide. Stored objects survive the removal of an API version,
unless their kind has no successor. Charts, manifests and clients that use the old version fail.
"""

from __future__ import annotations

import json
from collections.abc import Iterator
from dataclasses import dataclass

from kubefort.errors import Unavailable
from kubefort.model.document import Object

from kubefort_coordinator.core.clients.kubernetes.client import KubernetesClient

_APPLIED = "kubectl.kubernetes.io/last-applied-configuration"


@dataclass(frozen=True)
class RemovedApi:
    """A removed API. `minor` is the first release without it; `successor` is "" if the kind itself was removed."""

    minor: int
    api_version: str
    kind: str
    successor: str


def _removed(minor: int, api_version: str, kinds: str, successor: str) -> Iterator[RemovedApi]:
    return (RemovedApi(minor, api_version, kind, successor) for kind in kinds.split())


REMOVED: tuple[RemovedApi, ...] = (
    *_removed(
        22,
        "admissionregistration.k8s.io/v1beta1",
        "MutatingWebhookConfiguration ValidatingWebhookConfiguration",
        "admissionregistration.k8s.io/v1",
    ),
    *_removed(22, "apiextensions.k8s.io/v1beta1", "CustomResourceDefinition", "apiextensions.k8s.io/v1"),
    *_removed(22, "apiregistration.k8s.io/v1beta1", "APIService", "apiregistration.k8s.io/v1"),
    *_removed(22, "certificates.k8s.io/v1beta1", "CertificateSigningRequest", "certificates.k8s.io/v1"),
    *_removed(22, "coordination.k8s.io/v1beta1", "Lease", "coordination.k8s.io/v1"),
    *_removed(22, "extensions/v1beta1", "Ingress", "networking.k8s.io/v1"),
    *_removed(22, "networking.k8s.io/v1beta1", "Ingress IngressClass", "networking.k8s.io/v1"),
    *_removed(
        22,
        "rbac.authorization.k8s.io/v1beta1",
        "ClusterRole ClusterRoleBinding Role RoleBinding",
        "rbac.authorization.k8s.io/v1",
    ),
    *_removed(22, "scheduling.k8s.io/v1beta1", "PriorityClass", "scheduling.k8s.io/v1"),
    *_removed(22, "storage.k8s.io/v1beta1", "CSIDriver CSINode StorageClass VolumeAttachment", "storage.k8s.io/v1"),
    *_removed(25, "autoscaling/v2beta1", "HorizontalPodAutoscaler", "autoscaling/v2"),
    *_removed(25, "batch/v1beta1", "CronJob", "batch/v1"),
    *_removed(25, "discovery.k8s.io/v1beta1", "EndpointSlice", "discovery.k8s.io/v1"),
    *_removed(25, "node.k8s.io/v1beta1", "RuntimeClass", "node.k8s.io/v1"),
    *_removed(25, "policy/v1beta1", "PodDisruptionBudget", "policy/v1"),
    *_removed(25, "policy/v1beta1", "PodSecurityPolicy", ""),
    *_removed(26, "autoscaling/v2beta2", "HorizontalPodAutoscaler", "autoscaling/v2"),
    *(
        api
        for minor, version in ((26, "v1beta1"), (29, "v1beta2"), (32, "v1beta3"))
        for api in _removed(
            minor,
            f"flowcontrol.apiserver.k8s.io/{version}",
            "FlowSchema PriorityLevelConfiguration",
            "flowcontrol.apiserver.k8s.io/v1",
        )
    ),
    *_removed(27, "storage.k8s.io/v1beta1", "CSIStorageCapacity", "storage.k8s.io/v1"),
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
    """Return namespace/name of the objects managed through this API, or of all objects if the kind is removed."""
    try:
        found = await kubernetes.list(api.kind, api_version=api.api_version)
    except Unavailable:  # this cluster does not serve the API
        return []
    return [_name(item) for item in found if not api.successor or uses_version(item, api.api_version)]


def _name(item: Object) -> str:
    metadata = item["metadata"]
    return "/".join(filter(None, (metadata.get("namespace"), metadata["name"])))
