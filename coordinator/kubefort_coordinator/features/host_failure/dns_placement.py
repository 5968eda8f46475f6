"""Decide how many CoreDNS pods a cluster needs, and which one to move. No I/O; `cluster_dns` acts."""

import math
from collections import Counter
from collections.abc import Mapping
from dataclasses import dataclass

from kubefort.kubeadm.names import ZONE
from kubefort.model.document import Object

from kubefort_coordinator.core.clients.kubernetes.client import readiness
from kubefort_coordinator.lifecycle.workloads import scheduling

REPLICAS = "kubefort.io/replicas"
"""The annotation with the last count that Kubefort has set. Any other count is the owner's."""
MIN_REPLICAS = 2
MAX_REPLICAS = 64
NODES_PER_REPLICA = 16
"""As the Kubernetes documentation sets the DNS autoscaler, with a limit: each pod watches all endpoints."""
MIN_NODES_FOR_BUDGET = 3
"""With fewer, one node that is down or cordoned would make the budget block the drain of the other."""


@dataclass(frozen=True, slots=True)
class DnsCandidateNode:
    """A node as a place for a CoreDNS pod.

    Attributes:
        zone: The value of its zone label, which stands for its rack; empty if it has none.
        suits: The pods' selectors and tolerations allow the node.
        is_open: It also accepts a pod now: it is Ready and is not cordoned.
    """

    zone: str
    suits: bool
    is_open: bool


def node_of(node: Object, pod_spec: Object) -> DnsCandidateNode:
    """Summarize a Node object for pods with this spec."""
    labels = node["metadata"].get("labels") or {}
    spec = node.get("spec") or {}
    taints = spec.get("taints") or []
    # Kubernetes sets the taints with this prefix for passing conditions, such as NotReady or a cordon.
    lasting_taints = [taint for taint in taints if not taint["key"].startswith("node.kubernetes.io/")]
    suits = scheduling.admits(pod_spec, labels, lasting_taints)
    is_ready, _ = readiness(node)
    is_open = is_ready and not spec.get("unschedulable") and scheduling.admits(pod_spec, labels, taints)
    return DnsCandidateNode(labels.get(ZONE, ""), suits, is_open)


def replicas(deployment: Object, node_count: int) -> int:
    """Return how many replicas the Deployment should have. A count that the operator has set stays."""
    current: int = deployment["spec"].get("replicas", 1)
    annotations = deployment["metadata"].get("annotations") or {}
    last_set_by_kubefort = annotations.get(REPLICAS, str(MIN_REPLICAS))
    if str(current) != last_set_by_kubefort:
        return current
    proportional = math.ceil(node_count / NODES_PER_REPLICA)
    return min(max(MIN_REPLICAS, proportional), MAX_REPLICAS)


def needs_budget(nodes: Mapping[str, DnsCandidateNode]) -> bool:
    """Return whether an evicted pod has somewhere to go, so that a disruption budget only delays a drain."""
    suitable_count = sum(node.suits for node in nodes.values())
    return suitable_count >= MIN_NODES_FOR_BUDGET and any(node.is_open for node in nodes.values())


def to_move(pod_spec: Object, node_by_pod: Mapping[str, str], nodes: Mapping[str, DnsCandidateNode]) -> str | None:
    """Return the name of a pod that shares a node or a rack although another is free, or None."""
    if not _asks_for_spreading(pod_spec):
        return None  # a replacement would go to the same node
    if any(node not in nodes for node in node_by_pod.values()):
        return None

    pods_per_node = Counter(node_by_pod.values())
    pods_per_zone = Counter(nodes[node].zone for node in node_by_pod.values())
    free_nodes = [node for name, node in nodes.items() if node.is_open and name not in pods_per_node]
    has_free_zone = any(node.zone and node.zone not in pods_per_zone for node in free_nodes)

    most_crowded_first = sorted(node_by_pod, key=lambda pod: (-pods_per_node[node_by_pod[pod]], pod))
    for pod in most_crowded_first:
        node_name = node_by_pod[pod]
        zone = nodes[node_name].zone
        if free_nodes and pods_per_node[node_name] > 1:
            return pod
        if has_free_zone and zone and pods_per_zone[zone] > 1:
            return pod
    return None


def _asks_for_spreading(pod_spec: Object) -> bool:
    """Return whether the spec makes the scheduler spread the pods, and ties them to no node and no other pod."""
    affinity = pod_spec.get("affinity") or {}
    if affinity.get("podAffinity") or pod_spec.get("nodeName"):
        return False
    return bool(affinity.get("podAntiAffinity") or pod_spec.get("topologySpreadConstraints"))
