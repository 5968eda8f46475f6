"""Names and ports that several programs must agree on."""

from __future__ import annotations

from typing import get_args

from kubefort.model.cluster import RunMode
from kubefort.model.spec import BalancerKind

PORTS: dict[str, tuple[int, ...]] = {
    "etcd": (2379, 2380, 2381),
    "kube-apiserver": (6443,),
    "kube-controller-manager": (10257,),
    "kube-scheduler": (10259,),
}
"""Components that run on control-plane hosts, in the order they start in, and what they listen on."""

CONTROL_PLANE_COMPONENTS = tuple(PORTS)

PROXY = "kube-proxy"
"""On every node: a pod of the cluster's DaemonSet, which is what static-pod means for it, or run by the host itself."""
PROXY_PORTS = (10256, 10249)
OWN_PROXY = "kubefort.io/own-kube-proxy"
"""Label of a node that runs its own; the DaemonSet keeps away from it."""

BALANCERS: tuple[BalancerKind, ...] = ("haproxy", "nginx")
"""Programs that can stand before the API servers."""

BALANCER_IMAGES: dict[BalancerKind, str] = {
    "haproxy": "docker.io/library/haproxy:3.2-alpine",
    "nginx": "docker.io/library/nginx:1.28-alpine",
}
"""Their makers' images, which a bundle has where they shall run as containers."""

READ_AT_START = "kubefort.io/read-at-start"
"""Annotation with the digest of what the component reads only at its start: kubelet makes the pod anew for another."""

RESTARTED_AT = "kubefort.io/restarted-at"
"""Annotation of a static pod, as `kubectl rollout restart` has one: another value makes another pod."""

RUN_MODES: tuple[RunMode, ...] = get_args(RunMode)
"""Ways to run the components of a control-plane host, and kube-proxy. kubelet is a unit always."""


def components_of(role: str) -> tuple[str, ...]:
    """What a host of that role can run in any run mode, beside a load balancer."""
    return (*(CONTROL_PLANE_COMPONENTS if role == "control-plane" else ()), PROXY)


def unit_name(component: str) -> str:
    """The service that runs it. haproxy's and nginx' own belong to who uses these programs for something else."""
    return f"kubefort-{component}" if component in BALANCERS else component
