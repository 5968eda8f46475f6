"""Find the objects that own pods, and read how many pods they want."""

import hashlib
import json
from collections.abc import Iterable
from fnmatch import fnmatchcase
from typing import NamedTuple

from kubefort.model.document import Object
from kubefort.model.text import printable

from kubefort_coordinator.core.clients.kubernetes.client import ApiError, KubernetesClient, NotServed
from kubefort_coordinator.lifecycle.workloads.controllers import counts

MAX_NAME = 253
_APPS = "apps/v1"
_KINDS_WITH_REPLICAS = {
    ("v1", "ReplicationController"),
    (_APPS, "ReplicaSet"),
    (_APPS, "Deployment"),
    (_APPS, "StatefulSet"),
}
_JOB_END_CONDITIONS = ("Complete", "Failed", "SuccessCriteriaMet", "FailureTarget")


class PodOwner(NamedTuple):
    """The controller of a pod. A static pod, and a pod without a controller, is its own."""

    namespace: str
    api_version: str
    kind: str
    name: str

    def __str__(self) -> str:
        return f"{printable(self.kind)} {self.full_name}"

    @property
    def full_name(self) -> str:
        return printable(f"{self.namespace}/{self.name}")

    @property
    def is_daemon_set(self) -> bool:
        return self.api_version == _APPS and self.kind == "DaemonSet"

    @property
    def has_replicas(self) -> bool:
        """Return whether it is a built-in kind with `spec.replicas`."""
        return (self.api_version, self.kind) in _KINDS_WITH_REPLICAS

    def matches(self, patterns: Iterable[str]) -> bool:
        """Return whether a shell pattern of the form NAMESPACE or NAMESPACE/NAME names it."""
        for pattern in patterns:
            full_pattern = pattern if "/" in pattern else f"{pattern}/*"
            if fnmatchcase(self.full_name, full_pattern):
                return True
        return False


COREDNS = PodOwner("kube-system", _APPS, "Deployment", "coredns")
OWN = (COREDNS, PodOwner("kube-system", _APPS, "DaemonSet", "kube-proxy"))
"""The workloads that a rollout itself changes."""


def owner_of(pod: Object) -> PodOwner:
    """Return a pod's controller, or the pod itself if it is static or has no controller."""
    metadata = pod["metadata"]
    references = metadata.get("ownerReferences") or ()
    controller = next((reference for reference in references if reference.get("controller")), None)
    if controller is None or controller["kind"] == "Node":  # the Node owns the mirror of a static pod
        return PodOwner(metadata["namespace"], "v1", "Pod", metadata["name"])
    return PodOwner(
        namespace=metadata["namespace"],
        api_version=controller.get("apiVersion", "")[:MAX_NAME],
        kind=controller["kind"][:MAX_NAME],
        name=controller.get("name", "")[:MAX_NAME],
    )


def workload_of(pod: Object) -> PodOwner:
    """Return the object that its user knows: the Deployment of a ReplicaSet, and otherwise the pod's controller."""
    owner = owner_of(pod)
    labels = pod["metadata"].get("labels") or {}
    suffix = f"-{labels.get('pod-template-hash')}"  # a Deployment names its ReplicaSets NAME-HASH
    if owner.kind == "ReplicaSet" and owner.name.endswith(suffix):
        return owner._replace(kind="Deployment", name=owner.name.removesuffix(suffix))
    return owner


def is_live(pod: Object) -> bool:
    """Return whether a pod has not finished, and is not terminating."""
    is_finished = (pod.get("status") or {}).get("phase") in ("Succeeded", "Failed")
    return not is_finished and "deletionTimestamp" not in pod["metadata"]


async def read_owner(api: KubernetesClient, owner: PodOwner) -> Object | None:
    """Return the object, or None if it is a pod, is being deleted, or does not exist. Raises Unavailable."""
    if owner.kind == "Pod":
        return None
    try:
        controller = await api.get(owner.kind, owner.name, owner.namespace, owner.api_version)
    except ApiError, NotServed:  # a pod can name any owner
        return None
    if controller is None or "deletionTimestamp" in controller.get("metadata", {}):
        return None
    return controller


def wanted_pods(owner: PodOwner, controller: Object) -> int | None:
    """Return how many ready pods `controller`, the object of `owner`, wants now. None if its kind does not say."""
    if owner.has_replicas or owner.is_daemon_set:
        return counts(controller).wanted
    if owner.api_version == "batch/v1" and owner.kind == "Job":
        return _wanted_job_pods(controller)
    return None


def _wanted_job_pods(job: Object) -> int:
    """Return how many pods a Job should be running now, which is 0 if it is suspended or has ended."""
    spec = job.get("spec") or {}
    status = job.get("status") or {}
    if spec.get("suspend"):
        return 0
    for condition in status.get("conditions") or ():
        if condition.get("status") == "True" and condition["type"] in _JOB_END_CONDITIONS:
            return 0
    parallelism = spec.get("parallelism", 1)
    succeeded = status.get("succeeded", 0)
    if "completions" in spec:
        return int(min(parallelism, spec["completions"] - succeeded))
    # A Job without `completions` starts no more pods once any pod has succeeded.
    return 0 if succeeded else int(parallelism)


def changed_pods(owner: PodOwner, controller: Object) -> int:
    """Return how many pods a StatefulSet or a DaemonSet has replaced in an unfinished rolling update, or else 0."""
    # The kind comes from `owner`, because the items of a list do not name theirs.
    if owner.api_version != _APPS or owner.kind not in ("StatefulSet", "DaemonSet"):
        return 0
    status = controller.get("status") or {}
    strategy = controller["spec"].get("updateStrategy") or {}
    if strategy.get("type") != "RollingUpdate":
        return 0
    partition = (strategy.get("rollingUpdate") or {}).get("partition")
    if partition:  # the update stops there on purpose
        return 0

    is_daemon_set = "desiredNumberScheduled" in status
    if is_daemon_set:
        updated = status.get("updatedNumberScheduled", 0)
        desired = max(1, status["desiredNumberScheduled"])
        return int(updated % desired)  # 0 once all pods are updated
    is_finished = status.get("currentRevision") == status.get("updateRevision")
    return 0 if is_finished else int(status.get("updatedReplicas", 0))


def spec_hash(owner: PodOwner, controller: Object) -> str:
    """Return a hash that changes if a user changes the object, other than by scaling a built-in kind."""
    spec = {**controller["spec"], "replicas": 0} if owner.has_replicas else controller.get("spec")
    return hashlib.sha256(json.dumps(spec, sort_keys=True).encode()).hexdigest()[:12]
