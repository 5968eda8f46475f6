"""Check that the cluster has a network plugin, and pod CIDRs for more hosts."""

from collections.abc import Sequence

from kubefort import findings
from kubefort.model.reports import fixes
from kubefort.model.reports.health import Finding
from kubefort.model.settings.cluster import Cluster
from kubefort.model.text import format_names

from kubefort_coordinator.lifecycle.hosts.pod_subnets import NO_POD_CIDR, capacities

FULL_RATIO = 0.8
"""The share of a pod subnet from which its use is reported."""


def plugin_missing(hosts: Sequence[str]) -> Finding:
    return findings.NETWORK_PLUGIN_MISSING.report(
        f"no network plugin runs on {format_names(hosts)}",
        "with `podNetwork: external`, a node is not Ready until you install one, such as Calico, Cilium or flannel",
        hosts=tuple(hosts),
    )


def check_pod_subnets(cluster: Cluster, hosts: int) -> list[Finding]:
    """Report each pod subnet that has few or no parts left for further hosts."""
    effect = "no host can join" if cluster.pod_network == "routed" else NO_POD_CIDR
    return [
        findings.POD_SUBNET_LOW.report(
            f"pod subnet {subnet} holds {capacity} hosts, and {hosts} are enrolled",
            f"podSubnets cannot be changed, and once the subnet is full, {effect}",
        )
        for subnet, capacity in capacities(cluster).items()
        if hosts >= FULL_RATIO * capacity
    ]


def unchecked(question: str, resources: str) -> Finding:
    """Return the warning that a check has left out some of these resources."""
    todo = (fixes.inspect("kubectl", "get", resources, "--all-namespaces"),)
    why = "the objects are too many or too large, or the API server did not answer in time"
    return findings.WORKLOADS_NOT_CHECKED.report(f"not checked: {question}", why, fixes=todo, subject=resources)
