"""Object builders that the modules of this package share."""

from collections.abc import Sequence

from kubefort.config import kubectl_yaml
from kubefort.errors import InvalidInput
from kubefort.model.document import Object
from kubefort.model.hosts.spec import Artifact

RBAC_GROUP = "rbac.authorization.k8s.io"
RBAC = f"{RBAC_GROUP}/v1"
SYSTEM = "kube-system"
PUBLIC = "kube-public"

BOOTSTRAPPERS = "system:bootstrappers:kubeadm:default-node-token"
NODES = "system:nodes"


def to_yaml(document: object) -> str:
    """Serialize with sorted keys, so that applying the same document again changes nothing."""
    return kubectl_yaml.dump(document)


def image(artifacts: Sequence[Artifact], name: str) -> str:
    """Return the full reference of the image artifact `name`. Raises InvalidInput if the bundle has none."""
    for artifact in artifacts:
        if artifact.kind == "image" and artifact.name == name:
            return artifact.ref
    raise InvalidInput(f"the bundle has no image {name}", "recreate the bundle with `kfctl bundle create`")


def metadata(name: str, namespace: str = "") -> Object:
    return {"name": name, "namespace": namespace} if namespace else {"name": name}


def config_map(name: str, namespace: str, data: dict[str, str]) -> Object:
    return {"apiVersion": "v1", "kind": "ConfigMap", "metadata": metadata(name, namespace), "data": data}


def service_account(name: str) -> Object:
    return {"apiVersion": "v1", "kind": "ServiceAccount", "metadata": metadata(name, SYSTEM)}


def rule(resources: Sequence[str], verbs: Sequence[str], names: Sequence[str] = (), group: str = "") -> Object:
    """Return an RBAC rule. Without `names` it covers all objects. The API group "" is the core group."""
    policy_rule: Object = {"apiGroups": [group], "resources": list(resources), "verbs": list(verbs)}
    if names:
        policy_rule["resourceNames"] = list(names)
    return policy_rule


def role(name: str, rules: Sequence[Object], namespace: str = "") -> Object:
    """Return a Role, or a ClusterRole if there is no namespace."""
    kind = "Role" if namespace else "ClusterRole"
    return {"apiVersion": RBAC, "kind": kind, "metadata": metadata(name, namespace), "rules": list(rules)}


def binding(name: str, role_name: str, subjects: Sequence[Object], namespace: str = "") -> Object:
    """Return a RoleBinding to a Role, or a ClusterRoleBinding to a ClusterRole if there is no namespace."""
    prefix = "" if namespace else "Cluster"
    return {
        "apiVersion": RBAC,
        "kind": f"{prefix}RoleBinding",
        "metadata": metadata(name, namespace),
        "roleRef": {"apiGroup": RBAC_GROUP, "kind": f"{prefix}Role", "name": role_name},
        "subjects": list(subjects),
    }


def group(name: str) -> Object:
    return {"apiGroup": RBAC_GROUP, "kind": "Group", "name": name}


def user(name: str) -> Object:
    return {"apiGroup": RBAC_GROUP, "kind": "User", "name": name}


def account(name: str, namespace: str = SYSTEM) -> Object:
    return {"kind": "ServiceAccount", "name": name, "namespace": namespace}


def readable_config_map(role_name: str, map_name: str, subjects: Sequence[Object], namespace: str) -> list[Object]:
    """Return the Role and RoleBinding that let `subjects` read one ConfigMap."""
    return [
        role(role_name, [rule(["configmaps"], ["get"], [map_name])], namespace),
        binding(role_name, role_name, subjects, namespace),
    ]
