"""kube-controller-manager (cmd/kubeadm/app/phases/controlplane/manifests.go, getControllerManagerCommand)."""

from pathlib import Path

from kubefort.kubeadm.flags import KUBECONFIGS, default_flags, health_listener
from kubefort.kubeadm.names import REQUESTS
from kubefort.model.settings.cluster import arguments
from kubefort.model.settings.keys import SIGNING
from kubefort.system.paths import KUBERNETES, PKI

from kubefort_agent.core.components.ca import ca_mounts
from kubefort_agent.core.components.component import Component, Context, HttpCheck, Mount

KUBECONFIG = KUBECONFIGS["kube-controller-manager"]
_FLEXVOLUMES = "/usr/libexec/kubernetes/kubelet-plugins/volume/exec"


def component(context: Context) -> Component:
    """Build the host's controller manager. With a routed pod network, the coordinator allocates pod CIDRs instead."""
    cluster = context.spec.cluster
    rules = context.rules
    node = context.spec.node
    flags = default_flags("kube-controller-manager", cluster, node.name, node.address)
    # While the CA rotates, ca.crt has several certificates, and the controller manager signs with exactly one.
    if "kubernetes" in context.spec.rotating_keys and flags["cluster-signing-cert-file"]:
        flags["cluster-signing-cert-file"] = str(KUBERNETES / SIGNING)
    host, port = health_listener("kube-controller-manager", cluster, node.address)
    mounts = [
        Mount("k8s-certs", str(PKI), str(PKI)),
        Mount("kubeconfig", KUBECONFIG, KUBECONFIG, kind="FileOrCreate"),
        *ca_mounts(context),
    ]
    if rules.flexvolume_mount:
        mounts.append(Mount("flexvolume-dir", _FLEXVOLUMES, _FLEXVOLUMES, read_only=False))
    return Component(
        name="kube-controller-manager",
        title="Kubernetes controller manager",
        image=context.image("kube-controller-manager"),
        args=arguments(flags),
        port=port,
        liveness=HttpCheck("/healthz", host),
        mounts=tuple(mounts),
        requests=tuple(REQUESTS["kube-controller-manager"].items()),
        read_at_start=(Path(KUBECONFIG),),
    )
