"""The ports of a cluster. Preflight checks, firewall rules and docs/reference/ports.md all come from this table."""

import re
from dataclasses import dataclass, replace
from typing import Literal

from kubefort.kubeadm import flags, kubelet
from kubefort.kubeadm.addresses import MAX_PORT
from kubefort.kubeadm.names import BALANCERS, PORTS, PROXY_PORTS
from kubefort.kubeadm.proxy import proxy_ports
from kubefort.model.hosts.spec import NodeSpec
from kubefort.model.network import bgp, tunnel
from kubefort.model.network.vip import CONNECTIONS_PORT
from kubefort.model.settings.cluster import Cluster
from kubefort.system.paths import ENROLMENT_PORT, FLEET_PORT, METRICS_PORT

Protocol = Literal["tcp", "udp", "vrrp"]
Owner = Literal[
    "coordinator",
    "api",
    "etcd",
    "vip",
    "api-vip",
    "balancer",
    "balancer-status",
    "node",
    "node-ports",
    "bgp",
    "bfd",
    "multihop-bfd",
    "tunnel",
]

BALANCER_STATUS_PORT = 8404
NODE_PORTS = (30000, 32767)
"""The default of kube-apiserver's --service-node-port-range."""


@dataclass(frozen=True)
class Port:
    """A port, a range that ends with `last`, or the IP protocol VRRP, which has no ports.

    Attributes:
        owner: Decides which hosts use the port. See `of_host`.
        clients: Who connects from other machines, or "" if only the host itself does.
    """

    number: int
    owner: Owner
    purpose: str
    clients: str = ""
    protocol: Protocol = "tcp"
    last: int = 0

    @property
    def numbers(self) -> str:
        """Return for example "6443" or "30000-32767", and "" for VRRP."""
        if self.last:
            return f"{self.number}-{self.last}"
        return str(self.number) if self.number else ""

    def __str__(self) -> str:
        return f"{self.numbers}/{self.protocol}" if self.number else "IP protocol 112 (VRRP)"


_ETCD_CLIENT, _ETCD_PEER, _ETCD_METRICS = PORTS["etcd"]
_PROXY_HEALTH, _PROXY_METRICS = PROXY_PORTS

TABLE = (
    Port(ENROLMENT_PORT, "coordinator", "Enrolment", "Joining hosts, other coordinators"),
    Port(FLEET_PORT, "coordinator", "Coordinator API, with mutual TLS", "Agents, `kfctl`"),
    Port(METRICS_PORT, "coordinator", "Metrics and status, with mutual TLS", "Prometheus, control-plane hosts"),
    Port(PORTS["kube-apiserver"][0], "api", "kube-apiserver", "All hosts, API clients"),
    Port(Cluster("").load_balancer_port, "balancer", "HAProxy or NGINX (`loadBalancerPort`)", "All hosts, API clients"),
    Port(_ETCD_CLIENT, "etcd", "etcd clients", "Control-plane hosts, the coordinator"),
    Port(_ETCD_PEER, "etcd", "etcd peers", "Control-plane hosts"),
    Port(0, "vip", "Virtual IP, Service addresses", "The other hosts that share an address", "vrrp"),
    Port(CONNECTIONS_PORT, "api-vip", "Connections to reset after a failover", "Control-plane hosts", "udp"),
    Port(bgp.BFD_PORT, "bfd", "BFD", "BGP peers", "udp"),
    Port(bgp.MULTIHOP_BFD_PORT, "multihop-bfd", "Multihop BFD", "BGP peers", "udp"),
    Port(tunnel.PORT, "tunnel", "Pod traffic in the tunnel (VXLAN)", "All hosts", "udp"),
    Port(kubelet.PORT, "node", "Kubelet API", "API servers, the coordinator"),
    Port(_PROXY_HEALTH, "node", "kube-proxy health", "Your load balancers"),
    Port(NODE_PORTS[0], "node-ports", "NodePort Services", "Your clients", "tcp", NODE_PORTS[1]),
    Port(NODE_PORTS[0], "node-ports", "NodePort Services", "Your clients", "udp", NODE_PORTS[1]),
    Port(_ETCD_METRICS, "etcd", "etcd health and metrics"),
    Port(PORTS["kube-controller-manager"][0], "api", "kube-controller-manager health and metrics"),
    Port(PORTS["kube-scheduler"][0], "api", "kube-scheduler health and metrics"),
    Port(kubelet.HEALTHZ_PORT, "node", "Kubelet health"),
    Port(_PROXY_METRICS, "node", "kube-proxy metrics"),
    Port(BALANCER_STATUS_PORT, "balancer-status", "Load balancer health and statistics"),
    Port(bgp.LISTEN_PORT, "bgp", "BIRD"),
)

COORDINATOR_PORTS = tuple(port for port in TABLE if port.owner == "coordinator")
RESERVED_PORTS = frozenset(port.number for port in TABLE if port.number and not port.last and port.owner != "balancer")
"""The ports that `loadBalancerPort` must not be."""


def of_host(spec: NodeSpec) -> tuple[Port, ...]:
    """Return the ports that a host uses, with the numbers that the cluster's settings give them.

    Every control-plane host has the coordinator's ports, because the coordinator can be restored on any of them.
    """
    cluster = spec.cluster
    is_control_plane = spec.is_control_plane
    has_balancer = spec.balancer is not None
    peers = bgp.peers_of(cluster.bgp, spec.node)
    pools = cluster.service_load_balancer
    has_layer2_pool = pools is not None and bool(pools.ranges("layer2"))
    is_used: dict[Owner, bool] = {
        "coordinator": is_control_plane,
        "api": is_control_plane,
        "etcd": is_control_plane and not cluster.external_etcd,
        "api-vip": spec.runs_vrrp,
        "vip": spec.runs_vrrp or has_layer2_pool,
        "balancer": has_balancer or (is_control_plane and cluster.load_balancer in BALANCERS),
        "balancer-status": has_balancer,
        "node": True,
        "node-ports": True,
        "bgp": bool(peers),
        "bfd": any(peer.bfd_port == bgp.BFD_PORT for peer in peers),
        "multihop-bfd": any(peer.bfd_port == bgp.MULTIHOP_BFD_PORT for peer in peers),
        "tunnel": cluster.pod_network == "routed",
    }
    return tuple(_as_configured(port, spec) for port in TABLE if is_used[port.owner])


def _as_configured(port: Port, spec: NodeSpec) -> Port:
    """Return a port of TABLE with the number that it has on this host."""
    cluster = spec.cluster
    if port.owner == "node-ports":
        first, last = node_ports(cluster)
        return replace(port, number=first, last=last)
    if port.owner == "node":
        default_to_configured = dict(zip(PROXY_PORTS, proxy_ports(cluster), strict=False))
        default_to_configured[kubelet.HEALTHZ_PORT] = kubelet.healthz_port(cluster)
        return replace(port, number=default_to_configured.get(port.number, port.number))
    if port.owner in ("api", "etcd"):
        default_to_configured = {flags.default_health_port(name): flags.health_port(name, cluster) for name in PORTS}
        return replace(port, number=default_to_configured.get(port.number, port.number))
    if port.owner == "balancer":
        number = spec.balancer.port if spec.balancer else cluster.load_balancer_port
        # A worker's load balancer listens only on loopback, so it has no clients on other machines.
        return replace(port, number=number, clients=port.clients if spec.is_control_plane else "")
    return port


def node_ports(cluster: Cluster) -> tuple[int, int]:
    """Return the first and last NodePort, which are the defaults if the flag is missing or invalid.

    kube-apiserver accepts FIRST-LAST, FIRST+OFFSET and a single port.
    """
    flag = cluster.component("kube-apiserver").flag("service-node-port-range")
    match = re.fullmatch(r"(?P<first>\d{1,5})(?:-(?P<last>\d{1,5})|\+(?P<offset>\d{1,5}))?", flag.strip())
    if match is None:
        return NODE_PORTS
    first = int(match["first"])
    offset = int(match["offset"] or 0)
    last = int(match["last"]) if match["last"] else first + offset
    # The range may start at 0, which is not a port.
    first = max(first, 1)
    return (first, last) if first <= last <= MAX_PORT else NODE_PORTS


def reachable(spec: NodeSpec) -> tuple[Port, ...]:
    """Return the host's ports that other machines connect to."""
    return tuple(port for port in of_host(spec) if port.clients)
