"""kube-apiserver (cmd/kubeadm/app/phases/controlplane/manifests.go, getAPIServerCommand)."""

from kubefort.kubeadm.addresses import API_PORT, host_port
from kubefort.kubeadm.flags import API_SERVER_SHUTDOWN, default_flags
from kubefort.kubeadm.names import REQUESTS
from kubefort.model.settings.cluster import arguments
from kubefort.system.paths import PKI

from kubefort_agent.core.components.ca import ca_mounts
from kubefort_agent.core.components.component import Component, Context, HttpCheck, Mount


def component(context: Context) -> Component:
    """Build the host's API server."""
    cluster = context.spec.cluster
    node = context.spec.node
    flags = default_flags("kube-apiserver", cluster, node.name, node.address) | API_SERVER_SHUTDOWN
    mounts = (Mount("k8s-certs", str(PKI), str(PKI)), *ca_mounts(context))
    if cluster.kubelet_serving_certificates == "verified":
        flags["kubelet-certificate-authority"] = f"{PKI}/ca.crt"
    return Component(
        name="kube-apiserver",
        title="Kubernetes API server",
        image=context.image("kube-apiserver"),
        args=arguments(flags),
        port=API_PORT,
        liveness=HttpCheck("/livez", node.address),
        readiness=HttpCheck("/readyz", node.address),
        mounts=mounts,
        requests=tuple(REQUESTS["kube-apiserver"].items()),
        annotations=(("kubeadm.kubernetes.io/kube-apiserver.advertise-address.endpoint", host_port(node.address)),),
    )
