"""Check that something enforces the cluster's network policies.

Any tenant can create a policy, so only `kfctl status` and `kfctl doctor` ask. No gate or schedule does.
"""

import asyncio
from collections.abc import Sequence
from typing import NamedTuple

from kubefort import findings
from kubefort.errors import KubefortError
from kubefort.model.document import Object
from kubefort.model.network.policies import IMAGE_NAME, WORKLOAD
from kubefort.model.reports import fixes
from kubefort.model.reports.health import Finding
from kubefort.model.settings.cluster import Cluster
from kubefort.model.settings.named_addons import is_enforcer
from kubefort.model.text import format_names

from kubefort_coordinator.core.clients.kubernetes.client import KubernetesClient
from kubefort_coordinator.core.util.fan_out import in_turns
from kubefort_coordinator.lifecycle.health.network import unchecked
from kubefort_coordinator.lifecycle.objects.manifests.network_policies import EVERY_HOST
from kubefort_coordinator.lifecycle.workloads.eviction import full_name

ENFORCERS = (
    *("calico-node", "cilium-agent", "kube-router", IMAGE_NAME),
    *("antrea-agent", "kube-ovn", "ovnkube", "weave-npc", "aws-network-policy-agent", "azure-npm"),
)
"""Parts of the container or image names of the node agents that implement NetworkPolicy.

The images of Calico and Cilium are not listed: calico/node-driver-registrar and cilium/cilium-envoy would match them.
"""
POLICIES_S = 6.0
_SYSTEM = "kube-system"
_ACCESS_REVIEWS = "/apis/authorization.k8s.io/v1/subjectaccessreviews"


class Policies(NamedTuple):
    """Some of the cluster's policies, as NAMESPACE/NAME, and what the API alone shows to be wrong."""

    names: Sequence[str] = ()
    problems: Sequence[Finding] = ()


def resembles_enforcer(daemon_set: Object) -> bool:
    """Return whether a DaemonSet has a ready pod in the host's network with the name of a known implementation."""
    pod = daemon_set.get("spec", {}).get("template", {}).get("spec", {})
    containers = pod.get("containers", ()) if pod.get("hostNetwork") else ()
    names = " ".join(f"{container.get('name')} {container.get('image')}" for container in containers)
    # A monitor, such as calico-node-exporter, is often named after what it monitors.
    words = [word for word in names.split() if "exporter" not in word]
    is_named = any(enforcer in word for enforcer in ENFORCERS for word in words)
    return is_named and bool(daemon_set.get("status", {}).get("numberReady"))


async def _is_an_admins(api: KubernetesClient, daemon_set: Object) -> bool:
    """Return whether a DaemonSet has what no tenant can give it: kube-system, or access to all namespaces."""
    namespace = daemon_set["metadata"]["namespace"]
    if namespace == _SYSTEM:
        return True
    account = daemon_set["spec"]["template"]["spec"].get("serviceAccountName") or "default"
    user = f"system:serviceaccount:{namespace}:{account}"
    spec = {"user": user, "resourceAttributes": {"verb": "watch", "resource": "pods"}}
    review = {"apiVersion": "authorization.k8s.io/v1", "kind": "SubjectAccessReview", "spec": spec}
    answer = await api.request("POST", _ACCESS_REVIEWS, review)
    return bool(answer.get("status", {}).get("allowed"))


async def find_enforcer(api: KubernetesClient, *, besides_own: bool = False) -> str | None:
    """Name a DaemonSet that runs a known implementation of NetworkPolicy, if any. Raises what the client raises."""
    async for daemon_sets in api.pages("DaemonSet", api_version="apps/v1"):
        for daemon_set in filter(resembles_enforcer, daemon_sets):
            name = full_name(daemon_set)
            if besides_own and name == f"{_SYSTEM}/{WORKLOAD}":
                continue
            if await _is_an_admins(api, daemon_set):
                return name
    return None


async def sample(api: KubernetesClient) -> list[str]:
    """Return the first page of policies, with the namespaces in turns. Raises what the client raises."""
    page = await anext(api.pages("NetworkPolicy", api_version="networking.k8s.io/v1"))
    return in_turns(map(full_name, page), str)


async def check(api: KubernetesClient, cluster: Cluster) -> Policies:
    """Read the policies, and look for an enforcer. Tenants can make this slow, which must fail no other check."""
    # If an add-on is meant to enforce the policies, its absence is reported as an error of that add-on.
    if cluster.network_policies == "ignored" or any(map(is_enforcer, cluster.all_addons)):
        return Policies()
    try:
        async with asyncio.timeout(POLICIES_S):
            names = await sample(api)
            # The agents judge Kubefort's own enforcer; see `with_unprotected_hosts`.
            if cluster.network_policies == "enforced":
                return Policies(names, await _check_placement(api))
            if not names or await find_enforcer(api):
                return Policies(names)
    except KubefortError, TimeoutError:
        return Policies(problems=[unchecked("whether network policies are enforced", "networkpolicies,daemonsets")])
    return Policies(names, [_without_enforcer(cluster, names)])


async def _check_placement(api: KubernetesClient) -> list[Finding]:
    """Report an edit that can leave hosts without a pod of Kubefort's enforcer. Upgrades keep such edits."""
    daemon_set = await api.get("DaemonSet", WORKLOAD, _SYSTEM, "apps/v1") or {}
    pod = daemon_set.get("spec", {}).get("template", {}).get("spec")
    if not pod:
        return []
    edited = [name for name in ("nodeSelector", "tolerations", "affinity") if pod.get(name) != EVERY_HOST.get(name)]
    if not edited:
        return []
    message = f"DaemonSet {_SYSTEM}/{WORKLOAD} may leave out hosts, because of its edited {format_names(edited)}"
    delete = ("kubectl", "-n", _SYSTEM, "delete", "daemonset", WORKLOAD)
    fix = fixes.run(*delete, when="gives up all edits, and Kubefort puts back its own", destructive=True)
    return [findings.ADDON_MODIFIED.report(message, fixes=(fix,), severity="warning", subject=WORKLOAD)]


def _without_enforcer(cluster: Cluster, names: Sequence[str]) -> Finding:
    message = f"network policies are not enforced: {format_names(names)}"
    if cluster.pod_network == "routed":
        cause = "`podNetwork: routed` allows all traffic between pods, unless `networkPolicies` is `enforced`"
        return findings.POLICY_NOT_ENFORCED.report(message, cause)
    # Another network plugin may enforce them in a way that is not known here.
    cause = "no ready DaemonSet runs a known implementation, such as Calico or Cilium; flannel alone has none"
    todo = f"add `- name: {IMAGE_NAME}` to `addons`, or set `networkPolicies: ignored` to end this warning"
    fix = fixes.by_hand(todo, "kfctl", "config", "edit")
    return findings.POLICY_NOT_ENFORCED.report(message, cause, fixes=(fix,), severity="warning")


def with_unprotected_hosts(
    host_problems: Sequence[Finding], policy_names: Sequence[str], api_problems: Sequence[Finding]
) -> list[Finding]:
    """Turn the hosts' warning that their enforcer does not work into an error, if there is a policy to enforce."""
    # A restart cannot help a host that an edit has left without a pod.
    edits = [edit for edit in api_problems if (edit.reason, edit.subject) == (findings.ADDON_MODIFIED.id, WORKLOAD)]
    weighed = []
    for problem in host_problems:
        if problem.reason == findings.POLICY_ENFORCER_DOWN.id and policy_names:
            message = f"network policies are not enforced on {format_names(problem.hosts)}"
            detail = f"{problem.detail}\nthe cluster has {format_names(policy_names)}"
            todo = edits[0].fixes if edits else problem.fixes[:1]
            weighed.append(findings.POLICY_NOT_ENFORCED.report(message, detail, fixes=todo, hosts=problem.hosts))
        else:
            weighed.append(problem)
    return weighed
