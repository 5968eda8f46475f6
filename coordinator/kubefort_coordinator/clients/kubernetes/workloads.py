"""Deployments, StatefulSets and DaemonSets: whose pods are not all ready, and how they replace them, as `kubectl
rollout restart` and `status` do it. Pure but for `short`."""

from __future__ import annotations

import asyncio
from collections.abc import Mapping
from typing import Any

from kubefort_coordinator.clients.kubernetes.client import KubernetesClient

Object = dict[str, Any]

KINDS = ("Deployment", "StatefulSet", "DaemonSet")

KEYS = "kubefort.io/keys"
"""Annotation that says for which keys something was made anew."""


def counts(workload: Object) -> tuple[int, int]:
    """How many of its pods are ready, and how many there shall be.

    A DaemonSet that replaces its pods lacks one all the time, which is hours on many nodes. That is as it shall be once
    two are new: with only one pod lacking, one of them works.
    """
    status = workload.get("status") or {}
    if "desiredNumberScheduled" in status:
        nodes = status["desiredNumberScheduled"]
        rolling = (workload.get("spec") or {}).get("updateStrategy", {}).get("type") == "RollingUpdate"
        under_way = rolling and 1 < status.get("updatedNumberScheduled", 0) < nodes
        return status.get("numberReady", 0), nodes - under_way
    return status.get("readyReplicas", 0), (workload.get("spec") or {}).get("replicas", 1)


async def underreplicated(kubernetes: KubernetesClient) -> dict[str, tuple[int, int]]:
    """Like {"Deployment shop/web": (2, 3)}: what has fewer ready pods than it shall have."""
    found = {}
    lists = await asyncio.gather(*(kubernetes.list(kind, api_version="apps/v1") for kind in KINDS))
    for kind, listed in zip(KINDS, lists, strict=True):
        for workload in listed:
            ready, wanted = counts(workload)
            if ready < wanted:
                metadata = workload["metadata"]
                found[f"{kind} {metadata['namespace']}/{metadata['name']}"] = ready, wanted
    return found


def missing(now: Mapping[str, tuple[int, int]], before: Mapping[str, int]) -> str:
    """The first workload with fewer ready pods than before, in words. `before`: those that were short then."""
    for name, (ready, wanted) in now.items():
        usual = min(wanted, before.get(name, wanted))
        if ready < usual:
            return f"the pods of {name} to be ready again ({ready} of {usual} are)"
    return ""


def uses_api(workload: Object) -> bool:
    """Whether its pods are given a way to the API."""
    return workload["spec"]["template"]["spec"].get("automountServiceAccountToken") is not False


def restart(workload: Object, mark: str) -> Object:
    """A merge patch after which the workload replaces its pods; {} where it was restarted for `mark` already."""
    template = workload["spec"]["template"]
    if ((template.get("metadata") or {}).get("annotations") or {}).get(KEYS) == mark:
        return {}
    return {"spec": {"template": {"metadata": {"annotations": {KEYS: mark}}}}}


def rollout_status(workload: Object, absent: int = 0) -> str:
    """How many of its pods are new; "" where all are, and available. Of a DaemonSet's, none on so many nodes that are
    `absent`."""
    spec, status = workload.get("spec") or {}, workload.get("status") or {}
    if "desiredNumberScheduled" in status:
        wanted, new = status["desiredNumberScheduled"] - absent, status.get("updatedNumberScheduled", 0)
        available = status.get("numberAvailable", 0)
    else:
        wanted, new = spec.get("replicas", 1), status.get("updatedReplicas", 0)
        available = status.get("readyReplicas" if "serviceName" in spec else "availableReplicas", 0)
    seen = status.get("observedGeneration", 0) >= workload["metadata"].get("generation", 0)
    by_hand = (spec.get("updateStrategy") or {}).get("type") == "OnDelete" or spec.get("paused")
    if seen and (by_hand or (new >= wanted and available >= wanted)):
        return ""
    return f"{workload['metadata']['name']}: {min(new, available)} of {wanted} pods are new and available"
