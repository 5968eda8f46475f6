"""What the handling of dead hosts adds to the core."""

from kubefort_coordinator.core.feature import Feature
from kubefort_coordinator.features.host_failure import cluster_dns, dead_hosts, node_leases


class HostFailure(Feature):
    controllers = (cluster_dns.ClusterDns, dead_hosts.DeadHosts, node_leases.NodeLeases)
