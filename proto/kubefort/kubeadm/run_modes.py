"""The components that a host runs, and their run modes."""

from kubefort.errors import InvalidInput
from kubefort.kubeadm.names import CONTROL_PLANE_COMPONENTS, PROXY
from kubefort.kubeadm.proxy import proxy_mode
from kubefort.model.hosts.spec import NodeSpec
from kubefort.model.network import bgp
from kubefort.model.settings.cluster import Cluster, RunMode

SERVICES = ("containerd", "kubelet", "kubefort-agent")
"""The systemd units on every host. They have no other run mode."""

VIP = "kubefort-vip"


def run_modes(spec: NodeSpec) -> dict[str, RunMode]:
    """Return the run mode of each component on the host, by name. Ordinary pods are not included."""
    configurable: list[str] = []
    if spec.is_control_plane:
        configurable += control_plane_of(spec.cluster)
    if runs_proxy(spec):
        configurable.append(PROXY)
    if spec.balancer:
        configurable.append(spec.balancer.kind)

    units = list(SERVICES)
    if (spec.vips and spec.hand_back is None) or holds_service_addresses(spec):
        units.append(VIP)
    if bgp.peers_of(spec.cluster.bgp, spec.node):
        units.append(bgp.COMPONENT)

    modes = {name: spec.cluster.component(name).run_mode for name in configurable}
    for unit in units:
        modes[unit] = "systemd"
    return modes


def holds_service_addresses(spec: NodeSpec) -> bool:
    """Return whether the host takes part in holding the addresses of Services of type LoadBalancer."""
    return bool(spec.service_addresses and spec.service_key) and spec.reaches("node")


def control_plane_of(cluster: Cluster) -> tuple[str, ...]:
    """Return the components that run only on control-plane hosts."""
    return tuple(name for name in CONTROL_PLANE_COMPONENTS if name != "etcd" or not cluster.external_etcd)


def runs_proxy(spec: NodeSpec) -> bool:
    """Return whether the host runs kube-proxy itself instead of through the DaemonSet."""
    return spec.cluster.component(PROXY).run_mode != "static-pod" and proxy_mode(spec.cluster) != "none"


def require_run_mode(spec: NodeSpec, component: str) -> RunMode:
    """Return the run mode of a component. Raises InvalidInput if the host does not run it."""
    modes = run_modes(spec)
    if component not in modes:
        raise InvalidInput(
            f"{spec.node.name} does not run {component}",
            f"choose one of {', '.join(modes)}; for other pods, use `kubectl logs`",
        )
    return modes[component]
