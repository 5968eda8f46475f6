"""APIs that Kubernetes removed, and who still uses them.

Source: kubernetes.io/docs/reference/using-api/deprecation-guide. What is stored does not get lost with an API, but for
kinds without a successor; what is lost is the way in: charts, manifests and clients that name the old version fail.
"""

from __future__ import annotations

import json
from collections.abc import Iterator
from dataclasses import dataclass
from typing import Any

from kubefort.errors import Unavailable

from kubefort_coordinator.clients.kubernetes.client import KubernetesClient

Object = dict[str, Any]

_APPLIED = "kubectl.kubernetes.io/last-applied-configuration"


@dataclass(frozen=True)
class RemovedApi:
    """`minor`: the first without it; `successor`: the version to use, "" where the kind itself is gone."""

    minor: int
    api_version: str
    kind: str
    successor: str


def _gone(minor: int, api_version: str, kinds: str, successor: str) -> Iterator[RemovedApi]:
    return (RemovedApi(minor, api_version, kind, successor) for kind in kinds.split())


REMOVED: tuple[RemovedApi, ...] = (
    *_gone(
        22,
        "admissionregistration.k8s.io/v1beta1",
        "MutatingWebhookConfiguration ValidatingWebhookConfiguration",
        "admissionregistration.k8s.io/v1",
    ),
    *_gone(22, "apiextensions.k8s.io/v1beta1", "CustomResourceDefinition", "apiextensions.k8s.io/v1"),
    *_gone(22, "apiregistration.k8s.io/v1beta1", "APIService", "apiregistration.k8s.io/v1"),
    *_gone(22, "certificates.k8s.io/v1beta1", "CertificateSigningRequest", "certificates.k8s.io/v1"),
    *_gone(22, "coordination.k8s.io/v1beta1", "Lease", "coordination.k8s.io/v1"),
    *_gone(22, "extensions/v1beta1", "Ingress", "networking.k8s.io/v1"),
    *_gone(22, "networking.k8s.io/v1beta1", "Ingress IngressClass", "networking.k8s.io/v1"),
    *_gone(
        22,
        "rbac.authorization.k8s.io/v1beta1",
        "ClusterRole ClusterRoleBinding Role RoleBinding",
        "rbac.authorization.k8s.io/v1",
    ),
    *_gone(22, "scheduling.k8s.io/v1beta1", "PriorityClass", "scheduling.k8s.io/v1"),
    *_gone(22, "storage.k8s.io/v1beta1", "CSIDriver CSINode StorageClass VolumeAttachment", "storage.k8s.io/v1"),
    *_gone(25, "autoscaling/v2beta1", "HorizontalPodAutoscaler", "autoscaling/v2"),
    *_gone(25, "batch/v1beta1", "CronJob", "batch/v1"),
    *_gone(25, "discovery.k8s.io/v1beta1", "EndpointSlice", "discovery.k8s.io/v1"),
    *_gone(25, "node.k8s.io/v1beta1", "RuntimeClass", "node.k8s.io/v1"),
    *_gone(25, "policy/v1beta1", "PodDisruptionBudget", "policy/v1"),
    *_gone(25, "policy/v1beta1", "PodSecurityPolicy", ""),
    *_gone(26, "autoscaling/v2beta2", "HorizontalPodAutoscaler", "autoscaling/v2"),
    *(
        api
        for minor, version in ((26, "v1beta1"), (29, "v1beta2"), (32, "v1beta3"))
        for api in _gone(
            minor,
            f"flowcontrol.apiserver.k8s.io/{version}",
            "FlowSchema PriorityLevelConfiguration",
            "flowcontrol.apiserver.k8s.io/v1",
        )
    ),
    *_gone(27, "storage.k8s.io/v1beta1", "CSIStorageCapacity", "storage.k8s.io/v1"),
)


def removed_between(current: int, target: int) -> list[RemovedApi]:
    """Those that one minor has and the other has not."""
    return [api for api in REMOVED if current < api.minor <= target]


def uses_version(thing: Object, api_version: str) -> bool:
    """Whether somebody keeps the object by an API version: applied it so, or manages fields of it so."""
    metadata = thing["metadata"]
    managers = metadata.get("managedFields") or []
    # The cluster's own controllers are of its version, and change their API with it.
    theirs = (
        each for each in managers if not str(each.get("manager", "")).startswith(("kube-", "kubelet", "api-priority-"))
    )
    if any(each.get("apiVersion") == api_version for each in theirs):
        return True
    try:
        applied = json.loads((metadata.get("annotations") or {}).get(_APPLIED, "{}"))
    except ValueError:
        return False
    return isinstance(applied, dict) and applied.get("apiVersion") == api_version


async def objects_using(kubernetes: KubernetesClient, api: RemovedApi) -> list[str]:
    """Objects (namespace/name) that somebody keeps by that API; all of a kind that is gone."""
    try:
        found = await kubernetes.list(api.kind, api_version=api.api_version)
    except Unavailable:  # it is not served here
        return []
    return [_name(thing) for thing in found if not api.successor or uses_version(thing, api.api_version)]


def _name(thing: Object) -> str:
    metadata = thing["metadata"]
    return "/".join(filter(None, (metadata.get("namespace"), metadata["name"])))
