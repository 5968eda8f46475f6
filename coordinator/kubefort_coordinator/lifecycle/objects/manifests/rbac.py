"""kubeadm's RBAC bindings (cmd/kubeadm/app/phases/bootstraptoken/node/tlsbootstrap.go, kubeconfig.go)."""

from kubefort.model.document import Object
from kubefort.model.versions import CLUSTER_ADMINS

from kubefort_coordinator.core.clients.kubernetes.shapes import BOOTSTRAPPERS, NODES, binding, group, role, rule, user

_CSR = "system:certificates.k8s.io:certificatesigningrequests"


def rbac() -> list[Object]:
    """Return the cluster roles and bindings, except those for reading ConfigMaps."""
    bootstrappers = [group(BOOTSTRAPPERS)]
    return [
        binding(CLUSTER_ADMINS, "cluster-admin", [group(CLUSTER_ADMINS)]),
        role("kubeadm:get-nodes", [rule(["nodes"], ["get"])]),
        binding("kubeadm:get-nodes", "kubeadm:get-nodes", bootstrappers),
        binding("kubeadm:kubelet-bootstrap", "system:node-bootstrapper", bootstrappers),
        binding("kubeadm:node-autoapprove-bootstrap", f"{_CSR}:nodeclient", bootstrappers),
        binding("kubeadm:node-autoapprove-certificate-rotation", f"{_CSR}:selfnodeclient", [group(NODES)]),
        # kubeadm creates this since 1.36.1 and in late patches of 1.33 to 1.35. It is harmless in every version, and
        # lets a certificate without an organization, issued during an upgrade, work immediately.
        binding(
            "kubeadm:apiserver-kubelet-client", "system:kubelet-api-admin", [user("kube-apiserver-kubelet-client")]
        ),
    ]
