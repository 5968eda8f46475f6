"""Find the objects that own pods, and read how many pods they want."""

from __future__ import annotations

import hashlib
import json
from collections.abc import Iterable
from fnmatch import fnmatchcase
from typing import NamedTuple

from kubefort.model.document import Object
from kubefort.model.text import printable

from kubefort_coordinator.core.clients.kubernetes.client import ApiError, KubernetesClient, NotServed
from kubefort_coordinator.core.clients.kubernetes.workloads import counts

MAX_NAME = 253
_APPS = "apps/v1"
_SCALED = {("v1", "ReplicationController"), *((_APPS, each) for each in ("ReplicaSet", "Deployment", "StatefulSet"))}
_JOB_ENDS = ("Complete", "Failed", "SuccessCriteriaMet", "FailureTarget")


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
        return self[1:3] == (_APPS, "DaemonSet")

    @property
    def has_replicas(self) -> bool:
        """Return whether it is a built-in kind with `spec.replicas`."""
        return self[1:3] in _SCALED

    def matches(self, patterns: Iterable[str]) -> bool:
        """Return whether a shell pattern of the form NAMESPACE or NAMESPACE/NAME names it."""
        return any(fnmatchcase(self.full_name, pattern + "/*" * ("/" not in pattern)) for pattern in patterns)


COREDNS = PodOwner("kube-system", _APPS, "Deployment", "coredns")
OWN = (COREDNS, PodOwner("kube-system", _APPS, "DaemonSet", "kube-proxy"))
"""The workloads that a rollout itself changes."""


def owner_of(pod: Object) -> PodOwner:
    """Return a pod's controller."""
    metadata = pod["metadata"]
    found = next((each for each in metadata.get("ownerReferences") or () if each.get("controller")), {"kind": "Node"})
    if found["kind"] == "Node":
        return PodOwner(metadata["namespace"], "v1", "Pod", metadata["name"])
    return PodOwner(metadata["namespace"], *(found.get(key, "")[:MAX_NAME] for key in ("apiVersion", "kind", "name")))


def workload_of(pod: Object) -> PodOwner:
    """Return the object that its user knows: the Deployment of a ReplicaSet, and otherwise the pod's controller."""
    owner = owner_of(pod)
    suffix = f"-{(pod['metadata'].get('labels') or {}).get('pod-template-hash')}"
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
        found = await api.get(owner.kind, owner.name, owner.namespace, owner.api_version)
    except (ApiError, NotServed):  # a pod can name any owner
        return None
    return None if found is None or "deletionTimestamp" in found.get("metadata", {}) else found


def wanted_pods(owner: PodOwner, found: Object) -> int | None:
    """Return how many ready pods an object wants now, or None if its kind does not say."""
    if owner.has_replicas or owner.is_daemon_set:
        return counts(found)[1]
    if owner[1:3] != ("batch/v1", "Job"):
        return None
    spec = found.get("spec") or {}
    status = found.get("status") or {}
    conditions = (each["type"] for each in status.get("conditions") or () if each.get("status") == "True")
    if spec.get("suspend") or any(condition in _JOB_ENDS for condition in conditions):
        return 0
    parallelism = spec.get("parallelism", 1)
    succeeded = status.get("succeeded", 0)
    return int(min(parallelism, spec.get("completions", succeeded or parallelism) - succeeded))


def changed_pods(owner: PodOwner, found: Object) -> int:
    """Return how many pods a StatefulSet or a DaemonSet has replaced in a rolling update that has not finished."""
    if owner[1:3] not in ((_APPS, "StatefulSet"), (_APPS, "DaemonSet")):  # the items of a list do not name their kind
        return 0
    status = found.get("status") or {}
    strategy = found["spec"].get("updateStrategy") or {}
    if strategy.get("type") != "RollingUpdate" or (strategy.get("rollingUpdate") or {}).get("partition"):
        return 0
    if "desiredNumberScheduled" in status:
        return int(status.get("updatedNumberScheduled", 0) % max(1, status["desiredNumberScheduled"]))
    return int(status.get("updatedReplicas", 0)) if status.get("currentRevision") != status.get("updateRevision") else 0


def spec_hash(owner: PodOwner, found: Object) -> str:
    """Return a hash that changes if a user changes the object, other than by scaling a built-in kind."""
    spec = {**found["spec"], "replicas": 0} if owner.has_replicas else found.get("spec")
    return hashlib.sha256(json.dumps(spec, sort_keys=True).encode()).hexdigest()[:12]
