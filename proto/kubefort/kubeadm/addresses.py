"""Addresses derived from the cluster settings: Service IPs and the control-plane endpoint."""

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


MAX_PORT = 65535
_DNS_SERVICE_INDEX = 10
_USUAL_NODE_PREFIX = {4: 24, 6: 64}
_LONGEST_NODE_PREFIX = {4: 28, 6: 120}
_MIN_PART_BITS = 4
"""A small pod subnet is divided into at least 2**4 parts, if those are not smaller than _LONGEST_NODE_PREFIX."""
_NO_POD_LIMIT = 2**31


def ip_version(text: str) -> int:
    """Return 4 or 6 for an address, a range or a subnet, without validating it."""
    return 6 if ":" in text else 4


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
    return service_address(cluster, _DNS_SERVICE_INDEX)


def node_prefix(cluster: Cluster, subnet: ipaddress.IPv4Network | ipaddress.IPv6Network) -> int:
    """Return the prefix length of a host's part of a routed pod subnet.

    Unless the settings choose one, it is 24 (IPv6: 64), or more in a small subnet.
    """
    if chosen := cluster.node_cidr_mask_size.of(subnet.version):
        return chosen
    wanted = max(_USUAL_NODE_PREFIX[subnet.version], subnet.prefixlen + _MIN_PART_BITS)
    # A subnet that is itself smaller than the limit goes to one host as a whole.
    longest = max(_LONGEST_NODE_PREFIX[subnet.version], subnet.prefixlen)
    return min(wanted, longest)


def host_capacity(cluster: Cluster, subnet: ipaddress.IPv4Network | ipaddress.IPv6Network) -> int:
    """Return the number of hosts that a routed pod subnet has a part for."""
    return 1 << (node_prefix(cluster, subnet) - subnet.prefixlen)


def pod_addresses(cluster: Cluster) -> int:
    """Return how many pods of one host can get an address.

    Other pod networks than `routed` have their own rules, so for them the result is more than any `maxPods`.
    """
    if cluster.pod_network != "routed":
        return _NO_POD_LIMIT
    counts = []
    for text in cluster.pod_subnets:
        subnet = ipaddress.ip_network(text)
        range_size = 1 << (subnet.max_prefixlen - node_prefix(cluster, subnet))
        # The network, gateway and broadcast addresses are not for pods.
        counts.append(range_size - 3)
    return min(counts, default=_NO_POD_LIMIT)


def host_port(address: str, port: int = API_PORT) -> str:
    """Return address:port, with brackets around an IPv6 address."""
    return f"[{address}]:{port}" if ":" in address else f"{address}:{port}"


def split_endpoint(endpoint: str) -> tuple[str, int]:
    """Return the host and port of an endpoint. The port defaults to 6443."""
    if endpoint.startswith("["):
        host, _, after_bracket = endpoint[1:].partition("]")
        port = after_bracket[1:]
    elif endpoint.count(":") > 1:
        # An IPv6 address without brackets has no port.
        return endpoint, API_PORT
    else:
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
    control_planes = [host for host in (node, *peers) if host.role == CONTROL_PLANE]
    if not control_planes:
        raise InvalidInput("the cluster has no endpoint and no control-plane host", "set endpoint in cluster.yaml")
    first_by_name = min(control_planes, key=lambda host: host.name)
    return host_port(first_by_name.address, public_port(cluster))


def public_port(cluster: Cluster) -> int:
    """Return the port on which control-plane hosts serve clients: the load balancer's, or the API server's."""
    return cluster.load_balancer_port if cluster.load_balancer in BALANCERS else API_PORT


def node_api(cluster: Cluster, endpoint: str) -> str:
    """Return the API URL for components that run on every node: `endpoint`, or the local load balancer."""
    server = host_port(LOOPBACK) if cluster.load_balancer == "local" else endpoint
    return f"https://{server}"


def local_api(node: Node) -> str:
    """Return the URL of a control-plane host's own API server."""
    return f"https://{host_port(node.address)}"


def is_host_address(cluster: Cluster, address: str) -> bool:
    """Return whether a host may have this address: a unicast one that is not the virtual IP, a pod's or a Service's."""
    parsed = ipaddress.ip_address(address)
    if parsed.is_loopback or parsed.is_unspecified or parsed.is_multicast or parsed.is_link_local:
        return False
    if getattr(parsed, "ipv4_mapped", None):
        return False
    if cluster.vip is not None and canonical(cluster.vip.address) == str(parsed):
        return False
    if in_pool(cluster.service_load_balancer, address):
        return False
    return not network_of(address, (*cluster.pod_subnets, *cluster.service_subnets))


def network_of(address: str, networks: Iterable[str]) -> str | None:
    """Return the first of the CIDRs that contains the address, or None."""
    parsed = ipaddress.ip_address(address)
    for network in networks:
        if parsed in ipaddress.ip_network(network, strict=False):
            return network
    return None


def canonical(name: str) -> str:
    """Normalize a DNS name or IP address, so that two that TLS clients treat as the same compare equal."""
    # An IPv4 address has only one spelling, so it need not be parsed.
    may_have_other_spellings = ":" in name or "%" in name
    if may_have_other_spellings:
        without_zone = name.partition("%")[0]
        address = parse_address(without_zone)
        if address is not None:
            return str(getattr(address, "ipv4_mapped", None) or address)
    return name.lower().removesuffix(".")
