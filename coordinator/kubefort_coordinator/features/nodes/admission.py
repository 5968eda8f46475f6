"""Find out with server-side dry runs whether the API server would let controllers replace their pods.

A webhook or a policy often applies to only some namespaces or labels, so each workload is tried with its own pod.
A policy may also exempt admins, or admit only controllers, so the request impersonates the controller if that is known.
"""

from __future__ import annotations

from collections.abc import Callable, Hashable, Iterable, Sequence
from typing import NamedTuple

from kubefort.errors import KubefortError
from kubefort.kubeadm.documents import quantity
from kubefort.model.document import Object
from kubefort.model.hosts.connectivity import NAMESPACE

from kubefort_coordinator.core.clients.kubernetes.client import ApiRefusal, KubernetesClient
from kubefort_coordinator.core.clients.kubernetes.drain import AT_ONCE, full_name
from kubefort_coordinator.core.clients.kubernetes.large import IS_OUTLINE
from kubefort_coordinator.core.util.fan_out import fan_out, in_turns

_WEBHOOKS = ("ValidatingWebhookConfiguration", "MutatingWebhookConfiguration")
TIMEOUT_S = 35.0
"""Longer than the API server waits for any webhook, so that its error names one that hangs."""
_CONTROLLERS = {
    ("apps/v1", "ReplicaSet"): "replicaset-controller",
    ("apps/v1", "StatefulSet"): "statefulset-controller",
    ("apps/v1", "DaemonSet"): "daemon-set-controller",
    ("batch/v1", "Job"): "job-controller",
    ("v1", "ReplicationController"): "replication-controller",
}
"""The kinds that have a pod template → the service account in kube-system that creates their pods."""
_ASSIGNED = ("nodeName", "ephemeralContainers", "overhead", "preemptionPolicy", "priority")
"""Fields of a running pod that its controller has not set."""


class Verdicts(NamedTuple):
    """`refused` has the pods of each workload that was refused. `unknown` has those without an answer, and why."""

    refused: list[tuple[list[Object], ApiRefusal]]
    unknown: list[tuple[list[Object], str]]


def controller(pod: Object) -> Object:
    """Return the reference to a pod's controller, or {}."""
    return next((each for each in pod["metadata"].get("ownerReferences") or () if each.get("controller")), {})


def workload(pod: Object) -> Hashable:
    """Return what the pods of one controller have in common."""
    owner = controller(pod)
    metadata = pod["metadata"]
    return metadata["namespace"], owner.get("kind"), owner.get("name", metadata["name"])


def grouped(pods: Iterable[Object], key: Callable[[Object], Hashable] = workload) -> dict[str, list[Object]]:
    """Return the groups of pods with the same key, each under the full name of its first pod."""
    groups: dict[Hashable, list[Object]] = {}
    for pod in pods:
        groups.setdefault(key(pod), []).append(pod)
    return {full_name(each[0]): each for each in groups.values()}


def replaceable(pods: Iterable[Object]) -> list[Object]:
    """Return the pods on nodes that a controller would replace. Static pods belong to their Node."""
    return [
        pod
        for pod in pods
        if controller(pod).get("kind", "Node") != "Node"
        and pod["spec"].get("nodeName")
        and pod["metadata"]["namespace"] != NAMESPACE
        and "deletionTimestamp" not in pod["metadata"]
        and (pod.get("status") or {}).get("phase") not in ("Succeeded", "Failed")
    ]


async def check(api: KubernetesClient, pods: Iterable[Object], total_s: float | None = None) -> Verdicts:
    """Try one replacement for each workload of these `replaceable` pods, for at most `total_s` seconds."""
    groups = grouped(pods)
    api.timeout = TIMEOUT_S
    answers = await fan_out(
        in_turns(groups, str), lambda name: _try(api, groups[name][0]), timeout=None, at_once=AT_ONCE, total=total_s
    )
    errors = {name: error.message for name, error in answers.failures.items() if isinstance(error, KubefortError)}
    return Verdicts(
        [(groups[name], refusal) for name, refusal in answers.results.items() if refusal],
        [(groups[name], errors.get(name, "no answer in time")) for name in (*answers.failures, *answers.not_asked)],
    )


def replacement(pod: Object, template: Object | None) -> Object:
    """Return the pod that its controller would create. Without a template, that is a copy of the running one.

    It keeps the name, which the API server finds to be taken only after it has admitted the pod.
    """
    own = pod["metadata"]
    spec = {key: value for key, value in pod["spec"].items() if key not in _ASSIGNED}
    annotations = own.get("annotations")
    if template is not None:  # what webhooks have added to the running pod may be refused, or be added twice
        claims = [each for each in spec.get("volumes") or () if "persistentVolumeClaim" in each]  # of a StatefulSet
        volumes = {each["name"]: each for each in (*(template["spec"].get("volumes") or ()), *claims)}
        spec = {**template["spec"], "volumes": list(volumes.values())}
        annotations = (template.get("metadata") or {}).get("annotations")
    metadata = {key: own[key] for key in ("name", "namespace", "labels", "ownerReferences") if key in own}
    return {"apiVersion": "v1", "kind": "Pod", "metadata": metadata | {"annotations": annotations or {}}, "spec": spec}


async def _try(api: KubernetesClient, pod: Object) -> ApiRefusal | None:
    owner = controller(pod)
    template = None
    if IS_OUTLINE in pod:
        if (whole := await api.get("Pod", pod["metadata"]["name"], pod["metadata"]["namespace"])) is None:
            return None
        pod = whole
    if account := _CONTROLLERS.get((owner.get("apiVersion", ""), owner["kind"]), ""):
        found = await api.get(owner["kind"], owner["name"], pod["metadata"]["namespace"], owner["apiVersion"])
        template = (found or {}).get("spec", {}).get("template")
    refusal = await api.dry_run(replacement(pod, template), account and f"system:serviceaccount:kube-system:{account}")
    if refusal is None or await is_inconclusive(api, refusal):
        return None
    causes = refusal.details.get("causes") or ()
    is_built_in = refusal.details.get("kind") in ("Pod", "pods")
    if is_built_in and refusal.reason == "Invalid" and any(cause.get("field") for cause in causes):
        return None  # a fault of the copy: the causes of a policy have no field
    may_be_quota = is_built_in and refusal.reason == "Forbidden" and not causes
    quotas = await api.list("ResourceQuota", pod["metadata"]["namespace"]) if may_be_quota else []
    return None if waits_for_own_share(pod, quotas) else refusal


async def is_inconclusive(api: KubernetesClient, refusal: ApiRefusal) -> bool:
    """Return whether a dry run failed only because it was one, or because its pod or its namespace is going away."""
    if refusal.reason == "BadRequest":  # a webhook that was created before 1.22 can still refuse dry runs
        listed = [each for kind in _WEBHOOKS for each in await api.list(kind, "", "admissionregistration.k8s.io/v1")]
        webhooks = (one for each in listed for one in each.get("webhooks") or ())
        return any(webhook.get("sideEffects") in ("Some", "Unknown") for webhook in webhooks)
    reasons = {refusal.reason, *(each.get("reason") for each in refusal.details.get("causes") or ())}
    return not reasons.isdisjoint(("AlreadyExists", "NotFound", "NamespaceTerminating"))


def waits_for_own_share(pod: Object, quotas: Sequence[Object]) -> bool:
    """Return whether the quotas have no space for a second such pod, but will have once this one is gone."""
    is_full = False
    for quota in quotas:
        status = quota.get("status") or {}
        spec = quota.get("spec") or {}
        for resource, limit in (status.get("hard") or {}).items():
            free = _amount(limit) - _amount((status.get("used") or {}).get(resource))
            needed = _share(pod["spec"], resource)
            if needed and free < 0 and not spec.get("scopes") and not spec.get("scopeSelector"):
                return False
            is_full |= bool(needed) and needed > free + 1e-9
    return is_full


def _share(spec: Object, resource: str) -> float:
    """Return at least as much of a quota's resource as a pod uses."""
    if resource in ("pods", "count/pods"):
        return 1.0
    section = "limits" if resource.startswith("limits.") else "requests"
    parts = (spec, *spec.get("containers", ()), *spec.get("initContainers", ()))
    amounts = (spec.get("overhead") or {}, *((part.get("resources") or {}).get(section) or {} for part in parts))
    return sum(_amount(amount.get(resource.removeprefix(f"{section}."))) for amount in amounts)


def _amount(value: object) -> float:
    return quantity(value) or 0.0
