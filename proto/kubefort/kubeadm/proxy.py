"""The kube-proxy configuration for all run modes (cmd/kubeadm/app/phases/addons/proxy)."""

from typing import Any

from kubefort.kubeadm.addresses import host_port
from kubefort.kubeadm.documents import merged
from kubefort.kubeadm.kubelet import local_address
from kubefort.kubeadm.names import PROXY_PORTS
from kubefort.model.settings.cluster import Cluster
from kubefort.model.text import is_number
from kubefort.model.versions import parse, rules

MODES = ("iptables", "nftables", "ipvs", "none")

_DEFAULT_PORTS = dict(zip(("healthzBindAddress", "metricsBindAddress"), PROXY_PORTS, strict=True))


def proxy_configuration(cluster: Cluster, kubeconfig: str) -> dict[str, Any]:
    """Return the KubeProxyConfiguration: kubeadm's defaults, with `kubeProxy` merged in."""
    document: dict[str, Any] = {
        "apiVersion": "kubeproxy.config.k8s.io/v1alpha1",
        "kind": "KubeProxyConfiguration",
        "bindAddress": "::" if ":" in cluster.service_subnets[0] else "0.0.0.0",  # noqa: S104 - kubeadm's own
        "clientConnection": {"kubeconfig": kubeconfig},
        "clusterCIDR": ",".join(cluster.pod_subnets),
        "mode": rules(parse(cluster.kubernetes_version)).kube_proxy_mode,
    }
    if needs_strict_arp(cluster):
        document["ipvs"] = {"strictARP": True}
    return merged(document, cluster.kube_proxy)


def needs_strict_arp(cluster: Cluster) -> bool:
    """Return whether kube-proxy needs strictARP. With IPVS, every node would otherwise answer for each pool address."""
    return cluster.service_load_balancer is not None and proxy_mode(cluster) == "ipvs"


def proxy_mode(cluster: Cluster) -> str:
    """Return one of MODES. With "none", Kubefort does not run kube-proxy."""
    return str(cluster.kube_proxy.get("mode") or "iptables")


def proxy_address(cluster: Cluster, field: str) -> tuple[str, int]:
    """Return the address and port at which a host reaches the healthzBindAddress or metricsBindAddress."""
    address = str(cluster.kube_proxy.get(field) or "")
    port = _DEFAULT_PORTS[field]
    has_port = address.count(":") == 1 or "]:" in address
    if has_port:
        address, _, port_text = address.rpartition(":")
        if is_number(port_text):
            port = int(port_text)
    return local_address(address.strip("[]")), port


def proxy_healthz_url(cluster: Cluster) -> str:
    return f"http://{host_port(*proxy_address(cluster, 'healthzBindAddress'))}/healthz"


def proxy_ports(cluster: Cluster) -> tuple[int, ...]:
    """Return the health and metrics ports of kube-proxy, or nothing if it does not run."""
    if proxy_mode(cluster) == "none":
        return ()
    _, health_port = proxy_address(cluster, "healthzBindAddress")
    _, metrics_port = proxy_address(cluster, "metricsBindAddress")
    return health_port, metrics_port


def proxy_modules(cluster: Cluster) -> tuple[str, ...]:
    """Return the kernel modules that the mode needs and that the kernel does not load on demand."""
    if proxy_mode(cluster) != "ipvs":
        return ()
    ipvs = cluster.kube_proxy.get("ipvs")
    scheduler = ipvs.get("scheduler") if isinstance(ipvs, dict) else None
    return ("nf_conntrack", "ip_vs", f"ip_vs_{scheduler or 'rr'}")
