"""Create and delete the objects of a connectivity check, and explain a pod that does not start."""

import asyncio
import contextlib
from collections.abc import Collection

from kubefort.errors import KubefortError, TimedOut, Unavailable
from kubefort.model.document import Object
from kubefort.model.hosts.connectivity import NAMESPACE, POD_PORT
from kubefort.model.text import abridged, one_line, quoted

from kubefort_coordinator.core.agents.connectivity_results import FailedStep
from kubefort_coordinator.core.clients.kubernetes.client import ApiError, KubernetesClient, NotServed
from kubefort_coordinator.lifecycle.health.network_policies import find_enforcer

RUN = "kubefort.io/check"
"""The label that has the name of the run."""
LIFETIME_S = 600
"""The kubelet ends a pod after this long, even if no coordinator is left to delete it."""
RETRY_S = 1.0

_POLICIES = (
    ("NetworkPolicy", "networking.k8s.io/v1"),
    ("NetworkPolicy", "crd.projectcalico.org/v1"),
    ("CiliumNetworkPolicy", "cilium.io/v2"),
)
_CLUSTER_POLICIES = (
    ("AdminNetworkPolicy", "policy.networking.k8s.io/v1alpha1"),
    ("BaselineAdminNetworkPolicy", "policy.networking.k8s.io/v1alpha1"),
    ("ClusterNetworkPolicy", "policy.networking.k8s.io/v1alpha2"),
    ("GlobalNetworkPolicy", "crd.projectcalico.org/v1"),
    ("CiliumClusterwideNetworkPolicy", "cilium.io/v2"),
)
_PERMANENT_OBJECTS: tuple[Object, ...] = (
    {"apiVersion": "v1", "kind": "Namespace", "metadata": {"name": NAMESPACE}},
    {
        "apiVersion": "scheduling.k8s.io/v1",
        "kind": "PriorityClass",
        "metadata": {"name": NAMESPACE},
        "value": -1_000_000,
        "preemptionPolicy": "Never",
        "description": "The pods of Kubefort's connectivity check yield to all others.",
    },
    {
        "apiVersion": "v1",
        "kind": "ServiceAccount",
        "metadata": {"name": NAMESPACE, "namespace": NAMESPACE},
        "automountServiceAccountToken": False,
    },
)


async def prepare(api: KubernetesClient) -> Object | FailedStep:
    """Create the objects that stay between checks. Return the owner reference for the pods, or why that failed.

    A pod without an owner would stop a drain.
    """
    for wanted in _PERMANENT_OBJECTS:
        namespace = wanted["metadata"].get("namespace", "")
        if await api.metadata(wanted["kind"], wanted["metadata"]["name"], namespace, wanted["apiVersion"]):
            continue
        if fault := await create(api, wanted):
            return fault
    account = await api.metadata("ServiceAccount", NAMESPACE, NAMESPACE)
    if account is None:
        raise Unavailable(f"the namespace {NAMESPACE} is being deleted")
    return {"apiVersion": "v1", "kind": "ServiceAccount", "name": NAMESPACE, "uid": account["uid"], "controller": True}


def service(run: str) -> Object:
    metadata = {"name": run, "namespace": NAMESPACE, "labels": {RUN: run}}
    spec = {"selector": {RUN: run}, "ports": [{"port": POD_PORT}]}
    return {"apiVersion": "v1", "kind": "Service", "metadata": metadata, "spec": spec}


def pod(run: str, number: int, node: str, image: str, *, host_port: int | None, owner: Object) -> Object:
    """Return a pod that only sleeps. It requests nothing, and the scheduler places it as it does a DaemonSet's."""
    port = {"containerPort": POD_PORT}
    if host_port is not None:
        port["hostPort"] = host_port
    container = {
        "name": "check",
        "image": image,
        "imagePullPolicy": "IfNotPresent",
        "ports": [port],
        "resources": {"requests": {"cpu": "0", "memory": "0"}, "limits": {"memory": "64Mi"}},
        "securityContext": {
            "allowPrivilegeEscalation": False,
            "capabilities": {"drop": ["ALL"]},
            "readOnlyRootFilesystem": True,
        },
    }
    on_node = {"matchFields": [{"key": "metadata.name", "operator": "In", "values": [node]}]}
    spec = {
        "activeDeadlineSeconds": LIFETIME_S,
        "affinity": {
            "nodeAffinity": {"requiredDuringSchedulingIgnoredDuringExecution": {"nodeSelectorTerms": [on_node]}}
        },
        "automountServiceAccountToken": False,
        "containers": [container],
        "enableServiceLinks": False,
        "priorityClassName": NAMESPACE,
        "restartPolicy": "Never",
        "securityContext": {"runAsNonRoot": True, "runAsUser": 65535, "seccompProfile": {"type": "RuntimeDefault"}},
        "serviceAccountName": NAMESPACE,
        "terminationGracePeriodSeconds": 0,
        "tolerations": [{"operator": "Exists"}],
    }
    metadata = {"name": f"{run}-{number}", "namespace": NAMESPACE, "labels": {RUN: run}, "ownerReferences": [owner]}
    return {"apiVersion": "v1", "kind": "Pod", "metadata": metadata, "spec": spec}


async def create(api: KubernetesClient, wanted: Object) -> FailedStep | None:
    """Create an object. Return None on success, or else the fault of the step "create"."""
    try:
        await _create_with_one_retry(api, wanted)
    except KubefortError as error:
        detail = f"creating a {wanted['kind']}: {abridged(error.message, 500)}"
        if isinstance(error, ApiError):
            return FailedStep("create", "refused", detail)
        # The API server has just answered other requests, so an error that repeats comes from admission.
        return FailedStep("create", "slow" if isinstance(error, TimedOut) else "failed", detail)
    return None


async def _create_with_one_retry(api: KubernetesClient, wanted: Object) -> None:
    """Create an object, and try again if the API is unavailable, but not after a timeout."""
    try:
        await api.create_if_missing(wanted)
    except TimedOut:
        raise
    except Unavailable:
        await asyncio.sleep(RETRY_S)
        await api.create_if_missing(wanted)


async def delete(api: KubernetesClient, kept: Collection[str] = (), only: str | None = None) -> None:
    """Delete the objects of the run `only`, or of all runs that are not `kept`. Raises the client's errors."""
    selector = f"{RUN}={only}" if only else RUN
    for kind in ("Pod", "Service"):
        listed = await api.list(kind, NAMESPACE, labels=selector)
        names = [item["metadata"]["name"] for item in listed if item["metadata"]["labels"][RUN] not in kept]
        await asyncio.gather(*(api.delete(kind, name, NAMESPACE, force=kind == "Pod") for name in names))


async def delete_normal_events(api: KubernetesClient) -> None:
    """Delete the five Events of each pod that has worked, which would hide the users' own for an hour.

    Warnings stay, because they explain a failure. Raises Unavailable.
    """
    with contextlib.suppress(ApiError):  # a policy may forbid it
        await api.request("DELETE", f"/api/v1/namespaces/{NAMESPACE}/events?fieldSelector=type%3DNormal")


async def why_not_started(api: KubernetesClient, live: Object | None, wanted: Object) -> FailedStep:
    """Explain a pod that is not ready. `wanted` is what was sent, and `live` is in the API, or None if it is gone.

    The fault is "failed" if the kubelet reports an error, "refused" if a full node or a policy is the cause, and
    "slow" if nothing has reported an error.
    """
    if live is None:
        return FailedStep("start", "slow", "the pod was deleted or preempted")
    status = live.get("status") or {}
    spec = live["spec"]
    if not spec.get("nodeName"):
        return _why_not_scheduled(status)
    if status.get("reason", "").startswith(("OutOf", "Preempting")):
        return FailedStep("start", "refused", one_line(f"the node is full: {status.get('message', '')}", 400))
    message = _error_in_status(status) or await _error_in_events(api, live["metadata"]["name"])
    if not message:
        return FailedStep("start", "slow", "the kubelet has neither started the pod nor reported an error")
    detail = quoted("the kubelet says", one_line(abridged(message, 600)))
    # A pod with an address has its sandbox, so an image that a policy has put in may be all that fails.
    if status.get("podIP") and _images(spec) != _images(wanted["spec"]):
        return FailedStep("start", "refused", f"an admission policy has changed the pod's images; {detail}")
    return FailedStep("start", "failed", detail)


def _why_not_scheduled(status: Object) -> FailedStep:
    for condition in status.get("conditions") or ():
        if condition["type"] == "PodScheduled":
            detail = one_line(f"the scheduler finds no place: {condition.get('message', '')}", 400)
            return FailedStep("start", "refused", detail)
    return FailedStep("create", "slow", "no scheduler has placed the pod")


def _error_in_status(status: Object) -> str | None:
    """Return the first message in a pod's status or in the states of its containers."""
    if status.get("message"):
        return str(status["message"])
    for container in status.get("containerStatuses") or ():
        for state in (container.get("state") or {}).values():
            if state.get("message"):
                return str(state["message"])
    return None


async def _error_in_events(api: KubernetesClient, pod_name: str) -> str | None:
    """Return the message of the first warning about a pod that is not the scheduler's."""
    for event in await api.list("Event", NAMESPACE, fields=f"involvedObject.name={pod_name},type=Warning"):
        if event.get("reason") != "FailedScheduling" and event.get("message"):
            return str(event["message"])
    return None


def _images(spec: Object) -> list[tuple[str, str]]:
    containers = (*spec.get("initContainers", ()), *spec["containers"])
    return [(container["image"], container["imagePullPolicy"]) for container in containers]


async def policy_in(api: KubernetesClient, namespace: str, *, routed: bool) -> str | None:
    """Name an enforced network policy that can apply to pods in a namespace, or return None.

    The `routed` pod network enforces policies only while an enforcer runs.
    """
    queries = [(kind, namespace, version) for kind, version in _POLICIES]
    queries += [(kind, "", version) for kind, version in _CLUSTER_POLICIES]
    for kind, policy_namespace, version in queries:
        with contextlib.suppress(NotServed, ApiError):  # the kind does not exist
            policies = await api.list(kind, policy_namespace, version)
            if not policies:
                continue
            if routed and not await find_enforcer(api):
                return None
            name = policies[0]["metadata"]["name"]
            return f"{kind} {policy_namespace}/{name}" if policy_namespace else f"{kind} {name}"
    return None
