"""Find out with server-side dry runs whether the API server would let controllers replace their pods.

A webhook or a policy often applies to only some namespaces or labels, so each workload is tried with its own pod.
A policy may also exempt admins, or admit only controllers, so the request impersonates the controller if that is known.
"""

from collections.abc import Callable, Hashable, Iterable, Sequence
from typing import NamedTuple, cast

from kubefort.errors import KubefortError
from kubefort.kubeadm.documents import quantity
from kubefort.model.document import Object
from kubefort.model.hosts.connectivity import NAMESPACE

from kubefort_coordinator.core.clients.kubernetes.client import ApiRefusal, KubernetesClient
from kubefort_coordinator.core.clients.kubernetes.large import IS_OUTLINE
from kubefort_coordinator.core.util.fan_out import fan_out, in_turns
from kubefort_coordinator.lifecycle.workloads.eviction import AT_ONCE, full_name

_WEBHOOK_KINDS = ("ValidatingWebhookConfiguration", "MutatingWebhookConfiguration")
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
_ASSIGNED_FIELDS = ("nodeName", "ephemeralContainers", "overhead", "preemptionPolicy", "priority")
"""Fields of a running pod that its controller has not set."""


_ROUNDING_ERROR = 1e-9


class RefusedWorkload(NamedTuple):
    pods: list[Object]
    refusal: ApiRefusal


class UnansweredWorkload(NamedTuple):
    pods: list[Object]
    reason: str


class Verdicts(NamedTuple):
    """The workloads whose replacement pod was refused, and those for which the dry run got no answer."""

    refused: list[RefusedWorkload]
    unknown: list[UnansweredWorkload]


def controller(pod: Object) -> Object:
    """Return the reference to a pod's controller, or {}."""
    for reference in pod["metadata"].get("ownerReferences") or ():
        if reference.get("controller"):
            return cast(Object, reference)
    return {}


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
    return {full_name(group[0]): group for group in groups.values()}


def replaceable(pods: Iterable[Object]) -> list[Object]:
    """Return the running pods that a controller would replace, except for those of the connectivity check."""
    return [pod for pod in pods if _is_replaceable(pod)]


def _is_replaceable(pod: Object) -> bool:
    metadata = pod["metadata"]
    controller_kind = controller(pod).get("kind")
    if controller_kind is None or controller_kind == "Node":  # a static pod belongs to its Node
        return False
    if not pod["spec"].get("nodeName") or metadata["namespace"] == NAMESPACE:
        return False
    has_finished = (pod.get("status") or {}).get("phase") in ("Succeeded", "Failed")
    return not has_finished and "deletionTimestamp" not in metadata


async def check(api: KubernetesClient, pods: Iterable[Object], total_s: float | None = None) -> Verdicts:
    """Try one replacement for each workload of these `replaceable` pods, for at most `total_s` seconds."""
    groups = grouped(pods)
    api.timeout = TIMEOUT_S

    async def try_first_pod(name: str) -> ApiRefusal | None:
        return await _try_replacement(api, groups[name][0])

    # The namespaces are taken in turn, so that one with a webhook that hangs cannot use up the time.
    workload_names = in_turns(groups, name=str)  # each key is already namespace/name
    answers = await fan_out(workload_names, try_first_pod, timeout=None, at_once=AT_ONCE, total=total_s)
    refused = [RefusedWorkload(groups[name], refusal) for name, refusal in answers.results.items() if refusal]
    unknown = []
    for name in (*answers.failures, *answers.not_asked):
        error = answers.failures.get(name)
        reason = error.message if isinstance(error, KubefortError) else "no answer in time"
        unknown.append(UnansweredWorkload(groups[name], reason))
    return Verdicts(refused, unknown)


def replacement(pod: Object, template: Object | None) -> Object:
    """Return the pod that its controller would create. Without a template, that is a copy of the running one.

    It keeps the name, which the API server finds to be taken only after it has admitted the pod.
    """
    running_metadata = pod["metadata"]
    if template is None:
        spec = {key: value for key, value in pod["spec"].items() if key not in _ASSIGNED_FIELDS}
        annotations = running_metadata.get("annotations")
    else:
        # The template is better: what webhooks have added to the running pod may be refused, or be added twice.
        spec = {**template["spec"], "volumes": _volumes_with_claims(template, pod)}
        annotations = (template.get("metadata") or {}).get("annotations")

    copied_keys = ("name", "namespace", "labels", "ownerReferences")
    metadata = {key: running_metadata[key] for key in copied_keys if key in running_metadata}
    metadata["annotations"] = annotations or {}
    return {"apiVersion": "v1", "kind": "Pod", "metadata": metadata, "spec": spec}


def _volumes_with_claims(template: Object, pod: Object) -> list[Object]:
    """Return the volumes of a template, and the running pod's claims, which a StatefulSet adds to its template."""
    volumes_by_name = {volume["name"]: volume for volume in template["spec"].get("volumes") or ()}
    for volume in pod["spec"].get("volumes") or ():
        if "persistentVolumeClaim" in volume:
            volumes_by_name[volume["name"]] = volume
    return list(volumes_by_name.values())


async def _try_replacement(api: KubernetesClient, pod: Object) -> ApiRefusal | None:
    """Create a pod's replacement as a dry run. Return the refusal if the real replacement would be refused too.

    Return None if it is admitted, if the pod is gone, or if the refusal says nothing about the real replacement.
    """
    owner = controller(pod)
    namespace = pod["metadata"]["namespace"]
    if IS_OUTLINE in pod:  # it was too large to be listed in full
        full_pod = await api.get("Pod", pod["metadata"]["name"], namespace)
        if full_pod is None:
            return None
        pod = full_pod

    template = None
    impersonated_user = None
    if service_account := _CONTROLLERS.get((owner.get("apiVersion", ""), owner["kind"])):
        impersonated_user = f"system:serviceaccount:kube-system:{service_account}"
        owner_object = await api.get(owner["kind"], owner["name"], namespace, owner["apiVersion"]) or {}
        template = owner_object.get("spec", {}).get("template")

    refusal = await api.dry_run(replacement(pod, template), impersonated_user)
    if refusal is None or await is_inconclusive(api, refusal) or await _affects_only_the_copy(api, pod, refusal):
        return None
    return refusal


async def _affects_only_the_copy(api: KubernetesClient, pod: Object, refusal: ApiRefusal) -> bool:
    """Return whether the dry run's pod was refused as malformed, or for a quota that the running pod still uses."""
    is_from_built_in_check = refusal.details.get("kind") in ("Pod", "pods")
    if not is_from_built_in_check:
        return False
    causes = refusal.details.get("causes") or ()
    if refusal.reason == "Invalid":
        return any(cause.get("field") for cause in causes)  # the causes of a policy have no field
    if refusal.reason == "Forbidden" and not causes:
        quotas = await api.list("ResourceQuota", pod["metadata"]["namespace"])
        return waits_for_own_share(pod, quotas)
    return False


async def is_inconclusive(api: KubernetesClient, refusal: ApiRefusal) -> bool:
    """Return whether a dry run failed only because it was one, or because its pod or its namespace is going away."""
    if refusal.reason == "BadRequest":
        return await _has_webhook_that_refuses_dry_runs(api)
    causes = refusal.details.get("causes") or ()
    reasons = [refusal.reason] + [cause.get("reason") for cause in causes]
    return any(reason in ("AlreadyExists", "NotFound", "NamespaceTerminating") for reason in reasons)


async def _has_webhook_that_refuses_dry_runs(api: KubernetesClient) -> bool:
    """Return whether a webhook declares side effects, which is possible if it was created before Kubernetes 1.22."""
    webhooks: list[Object] = []
    for kind in _WEBHOOK_KINDS:
        for configuration in await api.list(kind, "", "admissionregistration.k8s.io/v1"):
            webhooks += configuration.get("webhooks") or ()
    return any(webhook.get("sideEffects") in ("Some", "Unknown") for webhook in webhooks)


def waits_for_own_share(pod: Object, quotas: Sequence[Object]) -> bool:
    """Return whether the quotas have no space for a second such pod, but will have once this one is gone."""
    lacks_space_for_second_pod = False
    for quota in quotas:
        status = quota.get("status") or {}
        spec = quota.get("spec") or {}
        used = status.get("used") or {}
        applies_to_every_pod = not spec.get("scopes") and not spec.get("scopeSelector")
        for resource, limit in (status.get("hard") or {}).items():
            needed = _quota_usage(pod["spec"], resource)
            if not needed:
                continue
            free = _amount(limit) - _amount(used.get(resource))
            if free < 0 and applies_to_every_pod:
                return False  # the quota is exceeded, so the share of this pod will not be enough
            if needed > free + _ROUNDING_ERROR:
                lacks_space_for_second_pod = True
    return lacks_space_for_second_pod


def _quota_usage(spec: Object, resource: str) -> float:
    """Return an upper bound of how much a pod with this spec uses of a quota's resource, such as "limits.cpu"."""
    if resource in ("pods", "count/pods"):
        return 1.0
    section = "limits" if resource.startswith("limits.") else "requests"
    name = resource.removeprefix(f"{section}.")
    amounts = [(spec.get("overhead") or {}).get(name)]
    for pod_or_container in (spec, *spec.get("containers", ()), *spec.get("initContainers", ())):
        resources = pod_or_container.get("resources") or {}
        amounts.append((resources.get(section) or {}).get(name))
    return sum(_amount(amount) for amount in amounts)


def _amount(value: object) -> float:
    return quantity(value) or 0.0
