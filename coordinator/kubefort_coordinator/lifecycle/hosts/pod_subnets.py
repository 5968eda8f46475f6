"""How many hosts the pod subnets hold, whether Kubefort or the controller manager divides them."""

import ipaddress

from kubefort.config.validation import allocates_pod_cidrs, node_prefixes
from kubefort.kubeadm.addresses import host_capacity
from kubefort.model.hosts.status import Check
from kubefort.model.settings.cluster import Cluster

NO_POD_CIDR = "further nodes get no pod CIDR, so their pods start only if the network plugin has its own IPAM"


def capacities(cluster: Cluster) -> dict[str, int]:
    """Return pod subnet → the number of hosts that it holds. The result is empty if nodes get no pod CIDRs."""
    subnets = [ipaddress.ip_network(subnet) for subnet in cluster.pod_subnets]
    if cluster.pod_network == "routed":
        return {str(subnet): host_capacity(cluster, subnet) for subnet in subnets}
    if not allocates_pod_cidrs(cluster.component("kube-controller-manager")):
        return {}
    prefixes = node_prefixes(cluster)
    host_counts = {}
    for subnet in subnets:
        host_bits = max(prefixes[subnet.version] - subnet.prefixlen, 0)
        host_counts[str(subnet)] = 2**host_bits
    return host_counts


def checks(cluster: Cluster, hosts: int) -> list[Check]:
    """Return a preflight warning for each subnet that is too small. A full routed subnet refuses enrolment instead."""
    return [
        Check("PodSubnetSize", "warning", f"pod subnet {subnet} holds {capacity} of {hosts} hosts", NO_POD_CIDR)
        for subnet, capacity in capacities(cluster).items()
        if hosts > capacity
    ]
