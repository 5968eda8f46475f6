"""Build API paths. The kinds that Kubefort uses are listed here; the client discovers the others."""

from dataclasses import dataclass
from urllib.parse import quote


@dataclass(frozen=True)
class Kind:
    """A kind's plural resource name, and whether it is namespaced."""

    plural: str
    namespaced: bool


_RBAC = "rbac.authorization.k8s.io/v1"
_ADMISSION = "admissionregistration.k8s.io/v1"
KNOWN: dict[tuple[str, str], Kind] = {
    ("v1", "ConfigMap"): Kind("configmaps", namespaced=True),
    ("v1", "Endpoints"): Kind("endpoints", namespaced=True),
    ("v1", "Event"): Kind("events", namespaced=True),
    ("v1", "Namespace"): Kind("namespaces", namespaced=False),
    ("v1", "Node"): Kind("nodes", namespaced=False),
    ("v1", "Pod"): Kind("pods", namespaced=True),
    ("v1", "Secret"): Kind("secrets", namespaced=True),
    ("v1", "Service"): Kind("services", namespaced=True),
    ("v1", "ServiceAccount"): Kind("serviceaccounts", namespaced=True),
    ("apps/v1", "DaemonSet"): Kind("daemonsets", namespaced=True),
    ("apps/v1", "Deployment"): Kind("deployments", namespaced=True),
    ("apps/v1", "ReplicaSet"): Kind("replicasets", namespaced=True),
    ("apps/v1", "StatefulSet"): Kind("statefulsets", namespaced=True),
    (_RBAC, "ClusterRole"): Kind("clusterroles", namespaced=False),
    (_RBAC, "ClusterRoleBinding"): Kind("clusterrolebindings", namespaced=False),
    (_RBAC, "Role"): Kind("roles", namespaced=True),
    (_RBAC, "RoleBinding"): Kind("rolebindings", namespaced=True),
    (_ADMISSION, "MutatingWebhookConfiguration"): Kind("mutatingwebhookconfigurations", namespaced=False),
    (_ADMISSION, "ValidatingWebhookConfiguration"): Kind("validatingwebhookconfigurations", namespaced=False),
    ("apiregistration.k8s.io/v1", "APIService"): Kind("apiservices", namespaced=False),
    ("coordination.k8s.io/v1", "Lease"): Kind("leases", namespaced=True),
    ("discovery.k8s.io/v1", "EndpointSlice"): Kind("endpointslices", namespaced=True),
    ("networking.k8s.io/v1", "NetworkPolicy"): Kind("networkpolicies", namespaced=True),
    ("policy/v1", "PodDisruptionBudget"): Kind("poddisruptionbudgets", namespaced=True),
    ("scheduling.k8s.io/v1", "PriorityClass"): Kind("priorityclasses", namespaced=False),
}
"""(API version, kind) → Kind, for the kinds that need no discovery."""
SERVICE_NAME = "kubernetes.io/service-name"
"""The label that says to which Service an EndpointSlice belongs."""


def group_path(api_version: str) -> str:
    """Return /api/v1 for the core group, and /apis/GROUP/VERSION for any other."""
    return f"/apis/{api_version}" if "/" in api_version else f"/api/{api_version}"


def object_path(api_version: str, kind: Kind, namespace: str = "", name: str = "") -> str:
    """Return the path of an object or, without `name`, of its collection (by default in all namespaces)."""
    path = group_path(api_version)
    if kind.namespaced and namespace:
        path += f"/namespaces/{quote(namespace, safe='')}"
    path += f"/{kind.plural}"
    return f"{path}/{quote(name, safe='')}" if name else path
