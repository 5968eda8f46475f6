"""Check and restart Deployments, StatefulSets and DaemonSets, like `kubectl rollout status` and `restart`."""

from __future__ import annotations

from kubefort.model.document import Object

KINDS = ("Deployment", "StatefulSet", "DaemonSet")

KEYS = "kubefort.io/keys"
"""Annotation that records the key versions for which an object was restarted or recreated."""


def pod_ready(pod: Object) -> bool:
    conditions = (pod.get("status") or {}).get("conditions") or []
    return any(condition.get("type") == "Ready" and condition.get("status") == "True" for condition in conditions)


def counts(workload: Object) -> tuple[int, int]:
    """Return a workload's ready and expected pod counts.

    A DaemonSet is one pod short throughout a rolling update, which takes hours on many nodes. That is expected once two
    pods are updated: if only one pod is missing, at least one of the two works.
    """
    status = workload.get("status") or {}
    if "desiredNumberScheduled" in status:
        nodes = status["desiredNumberScheduled"]
        rolling = (workload.get("spec") or {}).get("updateStrategy", {}).get("type") == "RollingUpdate"
        under_way = rolling and 1 < status.get("updatedNumberScheduled", 0) < nodes
        return status.get("numberReady", 0), nodes - under_way
    return status.get("readyReplicas", 0), (workload.get("spec") or {}).get("replicas", 1)


def uses_api(workload: Object) -> bool:
    """Return whether a workload's pods mount a service account token."""
    return workload["spec"]["template"]["spec"].get("automountServiceAccountToken") is not False


def restart(workload: Object, mark: str) -> Object:
    """Return a merge patch that restarts a workload, or {} if it was already restarted for `mark`."""
    template = workload["spec"]["template"]
    if ((template.get("metadata") or {}).get("annotations") or {}).get(KEYS) == mark:
        return {}
    return {"spec": {"template": {"metadata": {"annotations": {KEYS: mark}}}}}


def rollout_status(workload: Object, absent: int = 0) -> str:
    """Describe a rollout's progress, or return "" if all pods are updated and available.

    For a DaemonSet, `absent` is the number of nodes whose pods are not expected.
    """
    spec = workload.get("spec") or {}
    status = workload.get("status") or {}
    if "desiredNumberScheduled" in status:
        wanted = status["desiredNumberScheduled"] - absent
        new = status.get("updatedNumberScheduled", 0)
        available = status.get("numberAvailable", 0)
    else:
        wanted = spec.get("replicas", 1)
        new = status.get("updatedReplicas", 0)
        available = status.get("readyReplicas" if "serviceName" in spec else "availableReplicas", 0)
    seen = status.get("observedGeneration", 0) >= workload["metadata"].get("generation", 0)
    by_hand = (spec.get("updateStrategy") or {}).get("type") == "OnDelete" or spec.get("paused")
    if seen and (by_hand or (new >= wanted and available >= wanted)):
        return ""
    return f"{workload['metadata']['name']}: {min(new, available)} of {wanted} pods are updated and available"
