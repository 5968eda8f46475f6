"""Kubernetes' non-graceful node shutdown (KEP-2268): the out-of-service taint, and the pods that it moves.

The value of the taint marks it as Kubefort's. Kubernetes looks only at its key.
"""

from typing import NamedTuple
from urllib.parse import quote

from kubefort.model.document import Object

from kubefort_coordinator.core.clients.kubernetes.client import KubernetesClient
from kubefort_coordinator.lifecycle.workloads.eviction import full_name
from kubefort_coordinator.lifecycle.workloads.scheduling import tolerates

KEY = "node.kubernetes.io/out-of-service"
TAINT = {"key": KEY, "value": "kubefort", "effect": "NoExecute"}


class PodsByFate(NamedTuple):
    """The pods of a node with the taint: those that must go, and those that stay because they tolerate it."""

    going: list[Object]
    staying: list[Object]


def is_own(taint: Object) -> bool:
    """Return whether this is the taint that a fence sets."""
    return all(taint.get(field) == value for field, value in TAINT.items())


def taint_of(node: Object) -> Object | None:
    """Return the node's out-of-service taint, also if Kubefort did not set it."""
    for taint in _taints(node):
        if taint["key"] == KEY and taint["effect"] == "NoExecute":
            return taint
    return None


def boot_id(node: Object) -> str:
    """Return the boot that the node's kubelet last reported, or ""."""
    node_info = (node.get("status") or {}).get("nodeInfo") or {}
    return str(node_info.get("bootID", ""))[:64]


def is_silent(node: Object) -> bool:
    """Return whether Kubernetes has stopped hearing from the node's kubelet."""
    conditions = (node.get("status") or {}).get("conditions") or ()
    return all(condition.get("status") == "Unknown" for condition in conditions if condition.get("type") == "Ready")


async def set_taint(kubernetes: KubernetesClient, node: Object, *, present: bool) -> None:
    """Add or remove Kubefort's taint, and keep someone else's. Raises Unavailable if the node has changed."""
    existing = taint_of(node)
    if present:
        if existing is not None:
            return
        taints = [*_taints(node), TAINT]
    else:
        if existing is None or not is_own(existing):
            return
        taints = [taint for taint in _taints(node) if taint is not existing]
    patch = {"metadata": {"resourceVersion": node["metadata"].get("resourceVersion")}, "spec": {"taints": taints}}
    await kubernetes.patch_node(node["metadata"]["name"], patch)


def _taints(node: Object) -> list[Object]:
    return list((node.get("spec") or {}).get("taints") or ())


def _stays(pod: Object, taint: Object) -> bool:
    return "deletionTimestamp" not in pod["metadata"] and tolerates(pod["spec"], taint)


async def pods(kubernetes: KubernetesClient, name: str, taint: Object) -> PodsByFate:
    """Return the node's pods that must go, and those that tolerate the taint.

    A pod that only a finalizer keeps is in neither list, because no kubelet starts it again.
    """
    going = []
    staying = []
    for pod in await kubernetes.list("Pod", fields=f"spec.nodeName={name}"):
        is_kept_only_by_finalizer = pod["metadata"].get("deletionGracePeriodSeconds") == 0
        if is_kept_only_by_finalizer:
            continue
        if _stays(pod, taint):
            staying.append(pod)
        else:
            going.append(pod)
    return PodsByFate(going, staying)


async def runs_deleted_pods(kubernetes: KubernetesClient, name: str) -> bool | None:
    """Return whether the node's container runtime has a pod that the API no longer has. None if that is unknown."""
    pods_in_api = {full_name(pod) for pod in await kubernetes.list("Pod", fields=f"spec.nodeName={name}")}
    answer = await kubernetes.request("GET", f"/api/v1/nodes/{quote(name, safe='')}/proxy/runningpods/")
    try:
        running_pods = {full_name(pod) for pod in answer["items"] or ()}
    except LookupError, TypeError:  # the host wrote the answer, so it can have any shape
        return None
    # A static pod, whose name ends with that of its node, may have no mirror pod in the API.
    static_suffix = f"-{name}"
    return any(not pod_name.endswith(static_suffix) for pod_name in running_pods - pods_in_api)
