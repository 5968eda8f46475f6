"""Check that the cluster has a network plugin, pod CIDRs for more hosts, and something that enforces its policies."""

import asyncio
from collections.abc import Sequence

from kubefort import findings
from kubefort.errors import KubefortError
from kubefort.model.document import Object
from kubefort.model.reports import fixes
from kubefort.model.reports.health import Finding
from kubefort.model.settings.cluster import Cluster
from kubefort.model.text import format_names

from kubefort_coordinator.core.checks.pod_subnets import NO_POD_CIDR, capacities
from kubefort_coordinator.core.clients.kubernetes.client import KubernetesClient
from kubefort_coordinator.core.clients.kubernetes.drain import full_name
from kubefort_coordinator.core.util.fan_out import in_turns

ENFORCERS = (
    *("calico-node", "cilium-agent", "kube-router", "kube-network-policies"),
    *("antrea-agent", "kube-ovn", "ovnkube", "weave-npc", "aws-network-policy-agent", "azure-npm"),
)
"""Parts of the container or image names of the node agents that implement NetworkPolicy.

The images of Calico and Cilium are not listed: calico/node-driver-registrar and cilium/cilium-envoy would match them.
"""
POLICIES_S = 6.0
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


def enforces_policies(daemon_set: Object) -> bool:
    """Return whether a DaemonSet has a ready pod with a known implementation of NetworkPolicy."""
    pod = daemon_set.get("spec", {}).get("template", {}).get("spec", {})
    containers = pod.get("containers", ()) if pod.get("hostNetwork") else ()  # any tenant can choose a name
    names = " ".join(f"{container.get('name')} {container.get('image')}" for container in containers)
    return bool(daemon_set.get("status", {}).get("numberReady")) and any(enforcer in names for enforcer in ENFORCERS)


async def has_enforcer(api: KubernetesClient) -> bool:
    """Return whether a known implementation of NetworkPolicy runs. Raises what the client raises."""
    async for daemon_sets in api.pages("DaemonSet", api_version="apps/v1"):
        if any(map(enforces_policies, daemon_sets)):
            return True
    return False


async def check_policies(api: KubernetesClient, pod_network: str) -> list[Finding]:
    """Report network policies that nothing enforces. Tenants can make this slow, which must fail no other check."""
    try:
        async with asyncio.timeout(POLICIES_S):
            page = await anext(api.pages("NetworkPolicy", api_version="networking.k8s.io/v1"))
            if not page or await has_enforcer(api):
                return []
    except KubefortError, TimeoutError:
        return [unchecked("whether network policies are enforced", "networkpolicies,daemonsets")]
    names = in_turns(map(full_name, page), str)
    if pod_network == "routed":
        cause = "`podNetwork: routed` allows all traffic between pods"
    else:
        cause = "no ready DaemonSet runs a known implementation, such as Calico or Cilium; flannel alone has none"
    message = f"network policies are not enforced: {format_names(names)}"
    return [findings.POLICY_NOT_ENFORCED.report(message, cause)]


def unchecked(question: str, resources: str) -> Finding:
    """Return the warning that a check has left out some of these resources."""
    todo = (fixes.inspect("kubectl", "get", resources, "--all-namespaces"),)
    why = "the objects are too many or too large, or the API server did not answer in time"
    return findings.WORKLOADS_NOT_CHECKED.report(f"not checked: {question}", why, fixes=todo, subject=resources)
