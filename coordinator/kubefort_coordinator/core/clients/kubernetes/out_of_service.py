"""Kubernetes' non-graceful node shutdown (KEP-2268): the out-of-service taint, and the pods that it moves.

The value of the taint marks it as Kubefort's. Kubernetes looks only at its key.
"""

from __future__ import annotations

import contextlib
from urllib.parse import quote

from kubefort.model.document import Object

from kubefort_coordinator.core.clients.kubernetes.client import KubernetesClient
from kubefort_coordinator.core.clients.kubernetes.drain import full_name
from kubefort_coordinator.core.clients.kubernetes.scheduling import tolerates

KEY = "node.kubernetes.io/out-of-service"
TAINT = {"key": KEY, "value": "kubefort", "effect": "NoExecute"}


def is_own(taint: Object) -> bool:
    """Return whether this is the taint that a fence sets."""
    return all(taint.get(field) == value for field, value in TAINT.items())


def taint_of(node: Object) -> Object | None:
    """Return the node's out-of-service taint, also if Kubefort did not set it."""
    return next((taint for taint in _taints(node) if (taint["key"], taint["effect"]) == (KEY, "NoExecute")), None)


def boot_id(node: Object) -> str:
    """Return the boot that the node's kubelet last reported, or ""."""
    return str(((node.get("status") or {}).get("nodeInfo") or {}).get("bootID", ""))[:64]


def is_silent(node: Object) -> bool:
    """Return whether Kubernetes has stopped hearing from the node's kubelet."""
    conditions = (node.get("status") or {}).get("conditions") or ()
    return all(condition.get("status") == "Unknown" for condition in conditions if condition.get("type") == "Ready")


async def set_taint(kubernetes: KubernetesClient, node: Object, present: bool) -> None:
    """Add or remove Kubefort's taint, and keep someone else's. Raises Unavailable if the node has changed."""
    found = taint_of(node)
    if found is None if present else found is not None and is_own(found):
        taints = [*_taints(node), TAINT] if present else [taint for taint in _taints(node) if taint is not found]
        version = {"resourceVersion": node["metadata"].get("resourceVersion")}
        await kubernetes.patch_node(node["metadata"]["name"], {"metadata": version, "spec": {"taints": taints}})


def _taints(node: Object) -> list[Object]:
    return list((node.get("spec") or {}).get("taints") or ())


def _stays(pod: Object, taint: Object) -> bool:
    return "deletionTimestamp" not in pod["metadata"] and tolerates(pod["spec"], taint)


async def pods(kubernetes: KubernetesClient, name: str, taint: Object) -> tuple[list[Object], list[Object]]:
    """Return the node's pods that must go, and those that tolerate the taint.

    A pod that only a finalizer keeps is in neither list, because no kubelet starts it again.
    """
    found = await kubernetes.list("Pod", fields=f"spec.nodeName={name}")
    found = [pod for pod in found if pod["metadata"].get("deletionGracePeriodSeconds") != 0]
    return [pod for pod in found if not _stays(pod, taint)], [pod for pod in found if _stays(pod, taint)]


async def runs_deleted_pods(kubernetes: KubernetesClient, name: str) -> bool | None:
    """Return whether the node's container runtime has a pod that the API no longer has. None if that is unknown."""
    known = {full_name(pod) for pod in await kubernetes.list("Pod", fields=f"spec.nodeName={name}")}
    answer = await kubernetes.request("GET", f"/api/v1/nodes/{quote(name, safe='')}/proxy/runningpods/")
    with contextlib.suppress(LookupError, TypeError):  # the host wrote the answer
        running = {full_name(pod) for pod in answer["items"] or ()}
        return any(not each.endswith(f"-{name}") for each in running - known)  # a static pod may have no mirror pod
    return None
