"""Select, evict and delete the pods of a node that is being drained. rollout.rules.drain decides when a pod may go.

As in `kubectl drain`, DaemonSet pods and static pods stay. Finished pods are ignored.
"""

from collections.abc import Iterable

from kubefort.errors import KubefortError
from kubefort.model.document import Object

from kubefort_coordinator.core.clients.kubernetes.client import KubernetesClient
from kubefort_coordinator.core.util.fan_out import fan_out, in_turns

AT_ONCE = 8


def full_name(pod: Object) -> str:
    """Return the pod's namespace/name."""
    return f"{pod['metadata']['namespace']}/{pod['metadata']['name']}"


def uid_of(pod: Object) -> str:
    """Return what tells a pod from an earlier one with the same name."""
    return str(pod["metadata"].get("uid") or full_name(pod))


def controller_kind(pod: Object) -> str | None:
    """Return the kind of a pod's controller, or None if it has none."""
    for reference in pod["metadata"].get("ownerReferences") or ():
        if reference.get("controller"):
            return str(reference["kind"])
    return None


def is_static(pod: Object) -> bool:
    """Return whether a pod is the mirror of a static pod."""
    return "kubernetes.io/config.mirror" in (pod["metadata"].get("annotations") or {})


def stays(pod: Object) -> bool:
    """Return whether a drain leaves a pod on its node."""
    return is_static(pod) or controller_kind(pod) == "DaemonSet"


def _is_stuck_terminating(pod: Object) -> bool:
    """Return whether a pod is being deleted and its kubelet reports no running containers."""
    if "deletionTimestamp" not in pod["metadata"]:
        return False
    status = pod.get("status") or {}
    containers = [*status.get("initContainerStatuses", ()), *status.get("containerStatuses", ())]
    return bool(containers) and not any("running" in container.get("state", {}) for container in containers)


def is_finished(pod: Object) -> bool:
    """Return whether a drain need not wait for a pod.

    That is so if it has ended. It is also so if it is stuck terminating, unless its replacement needs its name or its
    volume: that is, for a ReplicaSet's pod without a PersistentVolumeClaim.
    """
    if (pod.get("status") or {}).get("phase") in ("Succeeded", "Failed"):
        return True
    if not _is_stuck_terminating(pod) or controller_kind(pod) != "ReplicaSet":
        return False
    volumes = pod.get("spec", {}).get("volumes") or ()
    return not any("persistentVolumeClaim" in volume for volume in volumes)


def evictable(pods: Iterable[Object]) -> list[Object]:
    """Return the pods that a drain can evict, including those that are already terminating."""
    return [pod for pod in pods if not stays(pod) and not is_finished(pod)]


async def pods_of(kubernetes: KubernetesClient, node: str) -> list[Object]:
    """Return the pods on a node that a drain can evict."""
    return evictable(await kubernetes.list("Pod", fields=f"spec.nodeName={node}"))


async def remove(kubernetes: KubernetesClient, pods: Iterable[str], *, delete: bool = False) -> dict[str, str]:
    """Evict pods, given as namespace/name. With `delete`, delete them instead, which ignores their disruption budgets.

    Return pod → reason, for the pods that stay. A request without an answer counts as refused too: the server has just
    listed the pods, so the likely cause is a webhook that hangs.
    """

    async def remove_pod(pod: str) -> str | None:
        namespace, _, name = pod.partition("/")
        try:
            if delete:
                await kubernetes.delete("Pod", name, namespace)
                return None
            return await kubernetes.evict(namespace, name)
        except KubefortError as error:
            return error.message

    answers = await fan_out(in_turns(pods, str), remove_pod, timeout=None, at_once=AT_ONCE)
    refusals = {pod: refusal for pod, refusal in answers.results.items() if refusal}
    for pod, failure in answers.failures.items():
        refusals[pod] = str(failure)
    return refusals
