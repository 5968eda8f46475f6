"""Delete the pods that a node's shutdown ended, once their ReplicaSet has replaced them (kubernetes#113278).

Kubernetes keeps such pods until there are 12,500. DaemonSets and StatefulSets delete their own. The pods of a Job are
its record, and a pod without a controller has no replacement, so both stay.
"""

from __future__ import annotations

from math import inf

from kubefort.model.document import Object

from kubefort_coordinator.core.clients.kubernetes.client import KubernetesClient
from kubefort_coordinator.core.context import Coordinator
from kubefort_coordinator.core.engine.controller import Controller

AFTER_BOOT_S = 900.0
"""For this long after a host has booted or vanished, the pods are listed at every poll."""
IDLE_INTERVAL_S = 3600.0

_REASONS = ("Terminated", "NodeShutdown")
"""status.reason from the kubelet's shutdown manager (pkg/kubelet/nodeshutdown): "Terminated" for a pod that it
stopped, and "NodeShutdown" for one that it did not admit."""
_REPLACING = (("apps/v1", "ReplicaSet"), ("v1", "ReplicationController"))
_ENDED = "status.phase!=Pending,status.phase!=Running,status.phase!=Unknown"


def was_ended_by_shutdown(pod: Object) -> bool:
    """Return whether the kubelet ended or rejected a pod because its node was shutting down.

    The reason can be lost when the kubelet restarts, while the condition stays. An eviction or a preemption sets the
    same condition, but with a reason of its own.
    """
    status = pod.get("status", {})
    if status.get("phase") not in ("Failed", "Succeeded"):
        return False
    if status.get("reason"):
        return status["reason"] in _REASONS
    wanted = ("DisruptionTarget", "True", "TerminationByKubelet")
    return any((each["type"], each["status"], each.get("reason")) == wanted for each in status.get("conditions", ()))


def has_replaced(owner: Object) -> bool:
    """Return whether a ReplicaSet has all its pods. Its count leaves out those that have ended."""
    return bool(owner.get("status", {}).get("replicas", 0) >= owner["spec"].get("replicas", 1))


async def remove(kubernetes: KubernetesClient) -> int:
    """Delete the pods that a shutdown ended and that were replaced, and return how many. Raises KubefortError."""
    owned: dict[tuple[str, str, str, str, str], list[tuple[str, str]]] = {}
    async for page in kubernetes.pages("Pod", fields=_ENDED):
        for metadata in (pod["metadata"] for pod in page if was_ended_by_shutdown(pod)):
            for owner in () if metadata.get("deletionTimestamp") else metadata.get("ownerReferences", ()):
                if owner.get("controller") and (owner["apiVersion"], owner["kind"]) in _REPLACING:
                    key = (owner["kind"], owner["name"], metadata["namespace"], owner["apiVersion"], owner["uid"])
                    owned.setdefault(key, []).append((metadata["name"], metadata["uid"]))
    removed = 0
    for (kind, name, namespace, api_version, uid), pods in owned.items():
        found = await kubernetes.get(kind, name, namespace, api_version)
        if found is not None and found["metadata"]["uid"] == uid and has_replaced(found):
            for pod, pod_uid in pods:
                await kubernetes.delete_exactly("Pod", pod, namespace, "v1", pod_uid)
            removed += len(pods)
    return removed


def _boots(coordinator: Coordinator) -> int:
    """Return a value that changes when a host boots or vanishes."""
    sessions = (coordinator.sessions.session(host.name) for host in coordinator.hosts.members())
    return hash(tuple(each.status.boot_id if each.status and each.connections else "" for each in sessions))


class ShutdownPods(Controller):
    """Deletes such pods soon after a boot, and otherwise rarely: a list scans all pods."""

    name = "shutdown-pods"
    delay_s = interval_s = 15.0
    _boots, _changed_at, _listed_at = 0, -inf, -inf

    async def check(self) -> None:
        coordinator = self._coordinator
        record, now = coordinator.records.cluster(), coordinator.monotonic()
        if record is None or not record.bootstrapped or record.unconfirmed:
            return
        if (current := _boots(coordinator)) != self._boots:
            self._boots, self._changed_at = current, now
        if now - self._changed_at > AFTER_BOOT_S and now - self._listed_at < IDLE_INTERVAL_S:
            return
        if removed := await remove(coordinator.kubernetes()):
            message = f"deleted pods that a node's shutdown had ended and that were replaced: {removed}"
            coordinator.events.record("", "ShutdownPodsDeleted", message)
        self._listed_at = now
