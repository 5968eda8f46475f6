"""Find the workloads that the loss of one host would stop although they have several pods, for `kfctl doctor`."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable, Iterator

from kubefort.errors import KubefortError
from kubefort.model import fixes
from kubefort.model.document import Object
from kubefort.model.health import Problem, Reason
from kubefort.system.retry import within

from kubefort_coordinator.core.clients.kubernetes.workloads import pod_ready
from kubefort_coordinator.core.context import Coordinator
from kubefort_coordinator.core.util.text import format_names
from kubefort_coordinator.features.addons.readiness import COREDNS
from kubefort_coordinator.features.health.cluster import ready_client

MAX_PODS, TIMEOUT_S, SHOWN = 5000, 10.0, 20
"""Of a larger cluster, only the namespaces that come first are read, and the pods of CoreDNS."""
_REPLICATED = ("Deployment", "ReplicaSet", "ReplicationController", "StatefulSet")
_DESCRIBE_DNS = fixes.inspect(
    *fixes.KUBECTL_SYSTEM, "describe", "deployment", "coredns", shows="check the replicas and the placement"
)

Placed = tuple[str, str]
"""A workload, such as "Deployment shop/web", and the node of one of its ready pods."""


async def check(coordinator: Coordinator) -> list[Problem]:
    """Return the warnings. Another check reports an API that does not answer."""
    if len(coordinator.hosts.members()) < 2:
        return []
    try:
        return [*problems(await within(TIMEOUT_S, _read(coordinator)))]
    except (KubefortError, TimeoutError):
        return []


async def _read(coordinator: Coordinator) -> list[Placed]:
    api, found, count = await ready_client(coordinator), list[Placed](), 0
    async for page in api.pages("Pod"):
        found += placed(page)
        if (count := count + len(page)) >= MAX_PODS:
            partial = f" {page[-1]['metadata']['namespace']}/"
            dns = await api.list("Pod", COREDNS.namespace, labels="k8s-app=kube-dns")
            return [*(each for each in found if partial not in each[0] and each[0] != str(COREDNS)), *placed(dns)]
    return found


def placed(pods: Iterable[Object]) -> Iterator[Placed]:
    """Yield the ready pods that have a controller with replicas. All ReplicaSets of a Deployment count as one."""
    for pod in filter(pod_ready, pods):
        metadata = pod["metadata"]
        for owner in () if "deletionTimestamp" in metadata else metadata.get("ownerReferences") or ():
            kind, name = owner["kind"], owner["name"]
            if kind == "ReplicaSet" and (suffix := (metadata.get("labels") or {}).get("pod-template-hash")):
                kind, name = "Deployment", name.removesuffix(f"-{suffix}")
            if owner.get("controller") and kind in _REPLICATED:
                yield f"{kind} {metadata['namespace']}/{name}", pod["spec"]["nodeName"]


def problems(pods: Iterable[Placed]) -> Iterator[Problem]:
    """Yield a warning for CoreDNS, and one for all other workloads. One pod is its owner's choice, except for DNS."""
    nodes: defaultdict[str, list[str]] = defaultdict(list)
    for workload, node in pods:
        nodes[workload].append(node)
    if len(dns := {*nodes.pop(str(COREDNS), ())}) == 1:
        yield Problem(
            Reason.DNS_ON_ONE_HOST,
            f"cluster DNS depends on {min(dns)}, which has all ready CoreDNS pods",
            "Kubefort moves a pod within a minute if there are two, and another node accepts it",
            (_DESCRIBE_DNS, fixes.inspect("kubectl", "get", "nodes")),
            severity="warning",
        )
    if shared := sorted((each[0], name, len(each)) for name, each in nodes.items() if len(each) > 1 == len({*each})):
        lines = [f"{name}: {count} pods on {node}" for node, name, count in shared[:SHOWN]]
        yield Problem(
            Reason.WORKLOAD_ON_ONE_HOST,
            f"{len(shared)} workload(s) have all their pods on one host: {format_names([each[1] for each in shared])}",
            "; ".join((*lines, *([f"and {len(shared) - SHOWN} more"] if len(shared) > SHOWN else []))),
            (
                fixes.by_hand(
                    "give each a topologySpreadConstraint on kubernetes.io/hostname, or delete one of its pods so that "
                    "the scheduler places it again"
                ),
            ),
            severity="warning",
        )
