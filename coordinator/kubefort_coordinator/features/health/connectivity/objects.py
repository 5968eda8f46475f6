"""Create and delete the objects of a connectivity check, and explain a pod that does not start."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Collection, Sequence

from kubefort.errors import KubefortError, TimedOut, Unavailable
from kubefort.model.document import Object
from kubefort.model.hosts.connectivity import NAMESPACE, POD_PORT
from kubefort.model.text import abridged, one_line, quoted

from kubefort_coordinator.core.agents.connectivity_results import FailedStep
from kubefort_coordinator.core.clients.kubernetes.client import ApiError, KubernetesClient, NotServed
from kubefort_coordinator.features.health.network import has_enforcer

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
_LASTING: tuple[Object, ...] = (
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
    """Create what stays between checks. Return the pods' owner, without which they would stop a drain."""
    for each in _LASTING:
        exists = await api.metadata(each["kind"], NAMESPACE, each["metadata"].get("namespace", ""), each["apiVersion"])
        if not exists and (fault := await create(api, each)):
            return fault
    if (account := await api.metadata("ServiceAccount", NAMESPACE, NAMESPACE)) is None:
        raise Unavailable(f"the namespace {NAMESPACE} is being deleted")
    return {"apiVersion": "v1", "kind": "ServiceAccount", "name": NAMESPACE, "uid": account["uid"], "controller": True}


def service(run: str) -> Object:
    metadata = {"name": run, "namespace": NAMESPACE, "labels": {RUN: run}}
    spec = {"selector": {RUN: run}, "ports": [{"port": POD_PORT}]}
    return {"apiVersion": "v1", "kind": "Service", "metadata": metadata, "spec": spec}


def pod(run: str, number: int, node: str, image: str, host_port: int, owner: Object) -> Object:
    """Return a pod that only sleeps. It requests nothing, and the scheduler places it as it does a DaemonSet's."""
    container = {
        "name": "check",
        "image": image,
        "imagePullPolicy": "IfNotPresent",
        "ports": [{"containerPort": POD_PORT, **({"hostPort": host_port} if host_port else {})}],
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
    """Create an object. The API server has just answered, so an error that repeats is one of admission."""
    try:
        try:
            await api.create_if_missing(wanted)
        except TimedOut:
            raise
        except Unavailable:
            await asyncio.sleep(RETRY_S)
            await api.create_if_missing(wanted)
    except KubefortError as error:
        detail = f"creating a {wanted['kind']}: {abridged(error.message, 500)}"
        if isinstance(error, ApiError):
            return FailedStep("create", "refused", detail)
        return FailedStep("create", "slow" if isinstance(error, TimedOut) else "failed", detail)
    return None


async def delete(api: KubernetesClient, kept: Collection[str], only: str = "") -> None:
    """Delete the objects of the run `only`, or of all runs that are not `kept`. Raises the client's errors."""
    for kind in ("Pod", "Service"):
        listed = (each["metadata"] for each in await api.list(kind, NAMESPACE, labels=f"{RUN}={only}" if only else RUN))
        names = [each["name"] for each in listed if each["labels"][RUN] not in kept]
        await asyncio.gather(*(api.delete(kind, name, NAMESPACE, force=kind == "Pod") for name in names))


async def why_not_started(api: KubernetesClient, live: Object | None, wanted: Object) -> FailedStep:
    """Explain a pod that is not ready. The fault is "slow" if nothing has reported an error."""
    if live is None:
        return FailedStep("start", "slow", "the pod was deleted or preempted")
    status = live.get("status") or {}
    spec = live["spec"]
    if not spec.get("nodeName"):
        if held := next((each for each in status.get("conditions") or () if each["type"] == "PodScheduled"), None):
            return FailedStep(
                "start", "refused", one_line(f"the scheduler finds no place: {held.get('message', '')}", 400)
            )
        return FailedStep("create", "slow", "no scheduler has placed the pod")
    if status.get("reason", "").startswith(("OutOf", "Preempting")):
        return FailedStep("start", "refused", one_line(f"the node is full: {status.get('message', '')}", 400))
    states = (each.get("state") or {} for each in status.get("containerStatuses") or ())
    said = [status.get("message"), *(one.get("message") for state in states for one in state.values())]
    if not any(said):
        fields = f"involvedObject.name={live['metadata']['name']},type=Warning"
        events = await api.list("Event", NAMESPACE, fields=fields)
        said = [event.get("message") for event in events if event.get("reason") != "FailedScheduling"]
    if not any(said):
        return FailedStep("start", "slow", "the kubelet has neither started the pod nor reported an error")
    detail = quoted("the kubelet says", one_line(abridged(next(filter(None, said)), 600)))
    if status.get("podIP") and _images(spec) != _images(wanted["spec"]):
        return FailedStep("start", "refused", f"an admission policy has changed the pod's images; {detail}")
    return FailedStep("start", "failed", detail)


def _images(spec: Object) -> list[tuple[str, str]]:
    return [(each["image"], each["imagePullPolicy"]) for each in (*spec.get("initContainers", ()), *spec["containers"])]


async def policy_in(api: KubernetesClient, namespaces: Sequence[str], *, routed: bool) -> str:
    """Name an enforced network policy that can apply to pods in these namespaces, or return ""."""
    kinds = [(kind, each, version) for each in namespaces for kind, version in _POLICIES]
    for kind, namespace, version in (*kinds, *((kind, "", version) for kind, version in _CLUSTER_POLICIES)):
        with contextlib.suppress(NotServed, ApiError):  # the kind does not exist
            for each in await api.list(kind, namespace, version):
                if routed and not await has_enforcer(api):
                    return ""
                return f"{kind} {namespace and f'{namespace}/'}{each['metadata']['name']}"
    return ""
