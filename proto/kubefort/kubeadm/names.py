"""Names and ports shared by the agent, the coordinator and kfctl."""

from typing import get_args

from kubefort.model.hosts.spec import BalancerKind
from kubefort.model.settings.cluster import RunMode

PORTS: dict[str, tuple[int, ...]] = {
    "etcd": (2379, 2380, 2381),
    "kube-apiserver": (6443,),
    "kube-controller-manager": (10257,),
    "kube-scheduler": (10259,),
}
"""The control-plane components in start order, with their ports."""

CONTROL_PLANE_COMPONENTS = tuple(PORTS)

REQUESTS: dict[str, dict[str, str]] = {
    "etcd": {"cpu": "100m", "memory": "100Mi"},
    "kube-apiserver": {"cpu": "250m"},
    "kube-controller-manager": {"cpu": "200m"},
    "kube-scheduler": {"cpu": "100m"},
}
"""The resource requests of the control-plane components' pods."""

PROXY = "kube-proxy"
"""Runs on every node. For kube-proxy, the run mode static-pod means a pod of the cluster's DaemonSet."""
PROXY_PORTS = (10256, 10249)
ZONE = "topology.kubernetes.io/zone"
"""The label of a node that names its rack."""
COORDINATORS_KEY = "kubefort.io/control-plane-addresses"
"""The annotation of the ConfigMap cluster-info through which `kfctl join` finds the other coordinators."""
COORDINATOR_ADDRESS = "kubefort.io/coordinator"
"""The annotation of a Node whose agent has not learned the coordinator's new address."""

OWN_PROXY = "kubefort.io/own-kube-proxy"
"""The label of a node that runs kube-proxy itself. The DaemonSet does not schedule pods on such a node."""

BALANCERS: tuple[BalancerKind, ...] = ("haproxy", "nginx")
"""The supported load balancers for the API servers."""

BALANCER_IMAGES: dict[BalancerKind, str] = {
    "haproxy": "docker.io/library/haproxy:3.2-alpine",
    "nginx": "docker.io/library/nginx:1.30-alpine",
}
"""The official images, included in a bundle so that load balancers can run as containers.

docs/reference/package.md says where each tag was confirmed.
"""

READ_AT_START = "kubefort.io/read-at-start"
"""Annotation with a digest of the files a component reads only at startup. If it changes, kubelet recreates the pod."""

RESTARTED_AT = "kubefort.io/restarted-at"
"""Static pod annotation that works like that of `kubectl rollout restart`: a new value recreates the pod."""

RUN_MODES: tuple[RunMode, ...] = get_args(RunMode)
"""The run modes of the control-plane components and kube-proxy. kubelet is always a systemd unit."""


def components_of(role: str) -> tuple[str, ...]:
    """Return the components with a configurable run mode on a host of this role, excluding load balancers."""
    if role == "control-plane":
        return (*CONTROL_PLANE_COMPONENTS, PROXY)
    return (PROXY,)


def unit_name(component: str) -> str:
    """Return the component's systemd unit name. Packaged binaries get a prefix to avoid the distribution's units."""
    return f"kubefort-{component}" if component in (*BALANCERS, "bird") else component
