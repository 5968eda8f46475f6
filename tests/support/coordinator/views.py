"""Build the views of rollout.rules. Nodes have names of one letter, so that "aab" places three pods."""

import itertools
from collections.abc import Iterable, Mapping
from dataclasses import replace
from typing import Any

from kubefort.model.document import Object
from kubefort_coordinator.lifecycle.rollout.rules.view import (
    DisruptionBudget,
    NodeView,
    OwnerState,
    PodView,
    View,
    parse_pod,
)
from kubefort_coordinator.lifecycle.workloads.owners import PodOwner

NAMESPACE = "shop"
BEFORE = "2026-01-01T00:00:00Z"
LATER = "2026-01-02T00:00:00Z"
NOW = 1_800_000_000.0
"""A Unix time after both."""
_UIDS = itertools.count()


def workload(name: str, kind: str = "StatefulSet") -> PodOwner:
    return PodOwner(NAMESPACE, "apps/v1", kind, name)


def pods(
    name: str, nodes: str, *, kind: str = "StatefulSet", cpu: str = "1", spec: Object | None = None, **fields: Any
) -> list[PodView]:
    """Return a ready pod of a workload on each node, with the label app=NAME. "-" stands for no node.

    With the `kind` "", each pod has no controller. `spec` adds to the pod's spec, and `fields` replaces those of Pod.
    """
    references = []
    if kind:
        references.append({"apiVersion": "apps/v1", "kind": kind, "name": name, "controller": True})
    built = []
    for ordinal, node in enumerate(nodes):
        is_scheduled = node != "-"
        pod_object = {
            "metadata": {
                "name": f"{name}-{ordinal}",
                "namespace": NAMESPACE,
                "uid": f"uid-{next(_UIDS)}",
                "creationTimestamp": BEFORE,
                "labels": {"app": name},
                "ownerReferences": references,
            },
            "spec": {
                "nodeName": node if is_scheduled else "",
                "containers": [{"resources": {"requests": {"cpu": cpu}}}],
                **(spec or {}),
            },
            "status": {"conditions": [{"type": "Ready", "status": str(is_scheduled)}]},
        }
        built.append(replace(parse_pod(pod_object), **fields))
    return built


def on_local_volumes(replicas: Iterable[PodView]) -> list[PodView]:
    """Give each pod a claim, which `view` binds to its node."""
    return [replace(pod, claims=(f"local-{pod.name}",)) for pod in replicas]


def view(
    running: Iterable[PodView],
    *,
    nodes: str = "abcdef",
    wanted: Mapping[str, int | OwnerState | None] | None = None,
    budgets: Mapping[str, int] | None = None,
) -> View:
    """Return a cluster whose nodes have four cores each, and the label name=NAME.

    Args:
        wanted: Workload name -> its replicas or its state. By default, it wants the pods that it has.
        budgets: Value of the label `app` -> the disruptions that its budget allows.
    """
    all_pods = list(running)
    owners: dict[PodOwner, OwnerState | None] = {}
    for pod in all_pods:
        existing = sum(other.workload == pod.workload and not other.is_terminating for other in all_pods)
        state = (wanted or {}).get(pod.workload.name, existing)
        if isinstance(state, int):
            state = OwnerState(wanted=state, replicas=state, spec_hash="first")
        owners[pod.workload] = state if pod.has_controller else None
    volumes = {}
    for pod in all_pods:
        if f"local-{pod.name}" in pod.claims:
            term = {"matchExpressions": [{"key": "name", "operator": "In", "values": [pod.node]}]}
            volumes[pod.namespace, f"local-{pod.name}"] = [term]
    return View(
        all_pods,
        owners,
        nodes=[NodeView(name, {"name": name}, (), {"cpu": 4, "pods": 110}, True, False) for name in nodes],
        budgets=[
            DisruptionBudget(NAMESPACE, app, {"matchLabels": {"app": app}}, spare)
            for app, spare in (budgets or {}).items()
        ],
        volumes=volumes,
    )
