"""What runs on a host, and how."""

from __future__ import annotations

from kubefort.errors import InvalidInput
from kubefort.kubeadm.names import CONTROL_PLANE_COMPONENTS, PROXY
from kubefort.model.cluster import Cluster, RunMode
from kubefort.model.spec import NodeSpec

SERVICES = ("containerd", "kubelet", "kubefort-agent")
"""Units on every host; these have no other run mode."""

VIP = "kubefort-vip"


def run_modes(spec: NodeSpec) -> dict[str, RunMode]:
    """Component's name → run mode, of everything that a host runs and that is not an ordinary pod."""
    chosen = [*(control_plane_of(spec.cluster) if spec.is_control_plane else ())]
    chosen += [PROXY] if runs_proxy(spec) else []
    chosen += [spec.balancer.kind] if spec.balancer else []
    services = [*SERVICES, *([VIP] if spec.is_control_plane and spec.cluster.vip else [])]
    modes = {name: spec.cluster.component(name).run_mode for name in chosen}
    return {**modes, **dict.fromkeys(services, "systemd")}


def control_plane_of(cluster: Cluster) -> tuple[str, ...]:
    """The components that only control-plane hosts run."""
    return tuple(name for name in CONTROL_PLANE_COMPONENTS if name != "etcd" or not cluster.external_etcd)


def runs_proxy(spec: NodeSpec) -> bool:
    """Whether a host runs kube-proxy itself, and the cluster's DaemonSet does not."""
    return spec.cluster.component(PROXY).run_mode != "static-pod"


def require_run_mode(spec: NodeSpec, component: str) -> RunMode:
    """How a host runs a component. Raises InvalidInput where it does not."""
    modes = run_modes(spec)
    if component not in modes:
        raise InvalidInput(
            f"{component} is no component of {spec.node.name}",
            f"there are {', '.join(modes)}; a pod's log shows `kubectl logs`",
        )
    return modes[component]
