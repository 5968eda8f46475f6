"""Check and restart Deployments, StatefulSets and DaemonSets, like `kubectl rollout status` and `restart`."""

from typing import NamedTuple

from kubefort.model.document import Object

KINDS = ("Deployment", "StatefulSet", "DaemonSet")

KEYS = "kubefort.io/keys"
"""Annotation that records the key versions for which an object was restarted or recreated."""


class ReplicaCounts(NamedTuple):
    """How many pods of a workload are ready, and how many should be."""

    ready: int
    wanted: int


def pod_ready(pod: Object) -> bool:
    conditions = (pod.get("status") or {}).get("conditions") or []
    return any(condition.get("type") == "Ready" and condition.get("status") == "True" for condition in conditions)


def counts(workload: Object) -> ReplicaCounts:
    """Return a workload's ready and expected pod counts.

    A DaemonSet is one pod short throughout a rolling update, which takes hours on many nodes. That is expected once two
    pods are updated: if only one pod is missing, at least one of the two works.
    """
    spec = workload.get("spec") or {}
    status = workload.get("status") or {}
    if not _is_daemon_set(status):
        return ReplicaCounts(ready=status.get("readyReplicas", 0), wanted=spec.get("replicas", 1))
    wanted = status["desiredNumberScheduled"]
    updated = status.get("updatedNumberScheduled", 0)
    is_rolling = spec.get("updateStrategy", {}).get("type") == "RollingUpdate"
    is_one_pod_short_by_design = is_rolling and 2 <= updated < wanted
    if is_one_pod_short_by_design:
        wanted -= 1
    return ReplicaCounts(ready=status.get("numberReady", 0), wanted=wanted)


def _is_daemon_set(status: Object) -> bool:
    """Return whether this is the status of a DaemonSet. The items of a list do not name their kind."""
    return "desiredNumberScheduled" in status


def uses_api(workload: Object) -> bool:
    """Return whether a workload's pods mount a service account token."""
    return workload["spec"]["template"]["spec"].get("automountServiceAccountToken") is not False


def restart(workload: Object, mark: str) -> Object:
    """Return a merge patch that restarts a workload, or {} if it was already restarted for `mark`."""
    pod_metadata = workload["spec"]["template"].get("metadata") or {}
    annotations = pod_metadata.get("annotations") or {}
    if annotations.get(KEYS) == mark:
        return {}
    return {"spec": {"template": {"metadata": {"annotations": {KEYS: mark}}}}}


def rollout_status(workload: Object, absent: int = 0) -> str | None:
    """Describe a rollout's progress, or return None if there is nothing to wait for.

    For a DaemonSet, `absent` is the number of nodes whose pods are not expected.
    """
    spec = workload.get("spec") or {}
    status = workload.get("status") or {}
    if _is_daemon_set(status):
        wanted = status["desiredNumberScheduled"] - absent
        updated = status.get("updatedNumberScheduled", 0)
        available = status.get("numberAvailable", 0)
    else:
        wanted = spec.get("replicas", 1)
        updated = status.get("updatedReplicas", 0)
        is_stateful_set = "serviceName" in spec
        available = status.get("readyReplicas" if is_stateful_set else "availableReplicas", 0)

    status_is_current = status.get("observedGeneration", 0) >= workload["metadata"].get("generation", 0)
    is_updated_by_hand = (spec.get("updateStrategy") or {}).get("type") == "OnDelete" or spec.get("paused")
    is_complete = updated >= wanted and available >= wanted
    if status_is_current and (is_updated_by_hand or is_complete):
        return None
    return f"{workload['metadata']['name']}: {min(updated, available)} of {wanted} pods are updated and available"
