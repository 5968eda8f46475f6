"""Addresses derived from the cluster settings: Service IPs and the control-plane endpoint."""

from __future__ import annotations

import ipaddress
from collections.abc import Iterable

from kubefort.errors import InvalidInput
from kubefort.kubeadm.names import BALANCERS, PORTS
from kubefort.model.hosts.spec import Node
from kubefort.model.network.service_addresses import Address, in_pool
from kubefort.model.settings.cluster import CONTROL_PLANE, Cluster

(API_PORT,) = PORTS["kube-apiserver"]
LOOPBACK = "127.0.0.1"
"""The address of a worker's local load balancer, and of the API server on a control-plane host."""


def parse_address(text: str) -> Address | None:
    """Parse an IP address. Return None if `text` is not one."""
    try:
        return ipaddress.ip_address(text)
    except ValueError:
        return None


def service_address(cluster: Cluster, index: int) -> str:
    """Return address `index` of the first Service subnet (1: API server, 10: DNS). Raises InvalidInput."""
    subnet = ipaddress.ip_network(cluster.service_subnets[0])
    if index >= subnet.num_addresses - 1:
        raise InvalidInput(f"service subnet {subnet} is too small", "use at least a /28 (IPv4) or /108 (IPv6)")
    return str(subnet[index])


def dns_address(cluster: Cluster) -> str:
    """Return the address of the cluster DNS Service."""
    return service_address(cluster, 10)


def node_prefix(cluster: Cluster, subnet: ipaddress.IPv4Network | ipaddress.IPv6Network) -> int:
    """Return the prefix length of a host's part of a routed pod subnet.

    Unless the settings choose one, it is 24 (IPv6: 64), or more in a small subnet.
    """
    if chosen := cluster.node_cidr_mask_size.of(subnet.version):
        return chosen
    usual, smallest = (24, 28) if subnet.version == 4 else (64, 120)
    return min(max(usual, subnet.prefixlen + 4), max(smallest, subnet.prefixlen))


def host_capacity(cluster: Cluster, subnet: ipaddress.IPv4Network | ipaddress.IPv6Network) -> int:
    """Return the number of hosts that a routed pod subnet has a part for."""
    return 1 << node_prefix(cluster, subnet) - subnet.prefixlen


def pod_addresses(cluster: Cluster) -> int:
    """Return how many pods of one host can get an address. Other pod networks than `routed` have their own rules.

    The network, gateway and broadcast addresses are not for pods.
    """
    subnets = map(ipaddress.ip_network, cluster.pod_subnets if cluster.pod_network == "routed" else ())
    return min(((1 << subnet.max_prefixlen - node_prefix(cluster, subnet)) - 3 for subnet in subnets), default=2**31)


def host_port(address: str, port: int = API_PORT) -> str:
    """Return address:port, with brackets around an IPv6 address."""
    return f"[{address}]:{port}" if ":" in address else f"{address}:{port}"


def split_endpoint(endpoint: str) -> tuple[str, int]:
    """Return the host and port of an endpoint. The port defaults to 6443."""
    if endpoint.startswith("["):
        host, _, rest = endpoint[1:].partition("]")
        return host, int(rest[1:] or API_PORT)
    if endpoint.count(":") > 1:
        return endpoint, API_PORT
    host, _, port = endpoint.partition(":")
    return host, int(port or API_PORT)


def endpoint(cluster: Cluster, node: Node, peers: tuple[Node, ...] = ()) -> str:
    """Return the control-plane endpoint as host:port.

    This is the configured endpoint, else the virtual IP, else the control-plane host whose name sorts first.
    """
    if cluster.endpoint:
        return host_port(*split_endpoint(cluster.endpoint))
    if cluster.vip is not None:
        return host_port(cluster.vip.address.partition("/")[0], public_port(cluster))
    control_planes = sorted((n for n in (node, *peers) if n.role == CONTROL_PLANE), key=lambda n: n.name)
    if not control_planes:
        raise InvalidInput("the cluster has no endpoint and no control-plane host", "set endpoint in cluster.yaml")
    return host_port(control_planes[0].address, public_port(cluster))


def public_port(cluster: Cluster) -> int:
    """Return the port on which control-plane hosts serve clients: the load balancer's, or the API server's."""
    return cluster.load_balancer_port if cluster.load_balancer in BALANCERS else API_PORT


def node_api(cluster: Cluster, endpoint: str) -> str:
    """Return the API URL for components that run on every node: `endpoint`, or the local load balancer."""
    return f"https://{host_port(LOOPBACK) if cluster.load_balancer == 'local' else endpoint}"


def local_api(node: Node) -> str:
    """Return the URL of a control-plane host's own API server."""
    return f"https://{host_port(node.address)}"


def is_host_address(cluster: Cluster, address: str) -> bool:
    """Return whether a host may have this address: a unicast one that is not the virtual IP, a pod's or a Service's."""
    parsed = ipaddress.ip_address(address)
    return not (
        parsed.is_loopback
        or parsed.is_unspecified
        or parsed.is_multicast
        or parsed.is_link_local
        or getattr(parsed, "ipv4_mapped", None)
        or (cluster.vip is not None and canonical(cluster.vip.address) == str(parsed))
        or in_pool(cluster.service_load_balancer, address)
        or network_of(address, (*cluster.pod_subnets, *cluster.service_subnets))
    )


def network_of(address: str, networks: Iterable[str]) -> str:
    """Return the first of the CIDRs that contains the address, or ""."""
    parsed = ipaddress.ip_address(address)
    return next((network for network in networks if parsed in ipaddress.ip_network(network, strict=False)), "")


def canonical(name: str) -> str:
    """Return the one spelling of a DNS name or IP address, so that those that TLS clients treat as equal are equal."""
    if ":" not in name and "%" not in name:  # an IPv4 address has only one spelling
        return name.lower().removesuffix(".")
    address = parse_address(name.partition("%")[0])
    if address is None:
        return name.lower().removesuffix(".")
    return str(getattr(address, "ipv4_mapped", None) or address)
