"""Decide how many CoreDNS pods a cluster needs, and which one to move. No I/O; `cluster_dns` acts."""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Mapping, Sequence
from dataclasses import dataclass

from kubefort.kubeadm.names import ZONE
from kubefort.model.document import Object

from kubefort_coordinator.core.clients.kubernetes import scheduling
from kubefort_coordinator.core.clients.kubernetes.client import readiness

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
    """`suits`: the pods' placement allows the node. `is_open`: it also accepts a pod now."""

    zone: str
    suits: bool
    is_open: bool


def node_of(node: Object, pod: Object) -> DnsCandidateNode:
    """Summarize a Node for pods with the spec `pod`. Taints that stand for a condition only close it."""
    labels = node["metadata"].get("labels") or {}
    spec = node.get("spec") or {}
    taints = spec.get("taints") or []
    suits = scheduling.admits(
        pod, labels, (taint for taint in taints if not taint["key"].startswith("node.kubernetes.io/"))
    )
    is_open = scheduling.admits(pod, labels, taints) and readiness(node)[0] and not spec.get("unschedulable")
    return DnsCandidateNode(labels.get(ZONE, ""), suits, is_open)


def replicas(deployment: Object, nodes: int) -> int:
    """Return the count that the Deployment should have, which is its own if the owner has changed that."""
    count: int = deployment["spec"].get("replicas", 1)
    if (deployment["metadata"].get("annotations") or {}).get(REPLICAS, str(MIN_REPLICAS)) != str(count):
        return count
    return min(max(MIN_REPLICAS, math.ceil(nodes / NODES_PER_REPLICA)), MAX_REPLICAS)


def needs_budget(nodes: Mapping[str, DnsCandidateNode]) -> bool:
    """Return whether an evicted pod has somewhere to go, so that a disruption budget only delays a drain."""
    return sum(each.suits for each in nodes.values()) >= MIN_NODES_FOR_BUDGET and any(n.is_open for n in nodes.values())


def to_move(pod: Object, placed: Mapping[str, str], nodes: Mapping[str, DnsCandidateNode]) -> str:
    """Return a pod that shares a node or a rack although another is free, or "". `placed` is pod → node.

    `pod` is the pods' spec. If that does not ask the scheduler to spread them, a replacement would go to the same node.
    """
    affinity = pod.get("affinity") or {}
    spreads = affinity.get("podAntiAffinity") or pod.get("topologySpreadConstraints")
    if not spreads or affinity.get("podAffinity") or pod.get("nodeName") or not set(placed.values()) <= nodes.keys():
        return ""
    per_node = Counter(placed.values())
    per_zone = Counter(nodes[node].zone for node in placed.values())
    free: Sequence[DnsCandidateNode] = [each for name, each in nodes.items() if each.is_open and name not in per_node]
    has_free_zone = any(each.zone and each.zone not in per_zone for each in free)
    for name, node in sorted(placed.items(), key=lambda each: (-per_node[each[1]], each[0])):
        if (free and per_node[node] > 1) or (has_free_zone and nodes[node].zone and per_zone[nodes[node].zone] > 1):
            return name
    return ""
