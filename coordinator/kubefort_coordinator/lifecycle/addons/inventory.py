"""The inventory of the add-ons' objects, and which of them may be deleted.

The record lists every object that an add-on may have created. The object itself says whether it did: it has the
annotation CREATED, or Helm's annotations name one of the add-ons' releases.
"""

import asyncio
import json
from collections.abc import Iterable

from kubefort.errors import KubefortError
from kubefort.model.document import Object
from msgspec.structs import replace

from kubefort_coordinator.core.clients.kubernetes.client import KubernetesClient
from kubefort_coordinator.core.state.records.access import Records
from kubefort_coordinator.lifecycle.addons.records import ADDON_TABLE, AddonRecord, ObjectIdentity, ObjectRef

CREATED = "kubefort.io/created-by-addon"
RELEASE_NAME = "meta.helm.sh/release-name"
RELEASE_NAMESPACE = "meta.helm.sh/release-namespace"
POLICY = "helm.sh/resource-policy"
SHIELDED = "kubefort.io/kept-for-pruning"
"""Says that Kubefort set POLICY, so that helm leaves the decision about deleting the object to pruning."""
MANAGED_BY_HELM = {"app.kubernetes.io/managed-by": "Helm"}
TRANSIENT = ("Job", "Pod")
"""Kinds whose objects may be deleted when they have finished. They are never reported as missing."""

_CONCURRENT_READS = 8
_KINDS_WITH_DATA = {
    ("", "Namespace"),
    ("", "PersistentVolume"),
    ("", "PersistentVolumeClaim"),
    ("apiextensions.k8s.io", "CustomResourceDefinition"),
}


_OWNERSHIP_ANNOTATIONS = (CREATED, SHIELDED, RELEASE_NAME, RELEASE_NAMESPACE)
_SERVER_FIELDS = ("uid", "resourceVersion", "managedFields", "creationTimestamp")
_FINISHED_STATES = {"Complete", "Succeeded", "Failed"}
"""The conditions of a Job, and the phases of a Pod, that has finished."""


def holds_data(ref: ObjectRef) -> bool:
    """Return whether deleting the object would also delete data or objects that the add-on did not create."""
    return (ref.identity.group, ref.kind) in _KINDS_WITH_DATA


def grants_permissions(ref: ObjectRef) -> bool:
    """Return whether creating the object gives permissions. Owners delete such objects on purpose."""
    group = ref.identity.group
    is_service_account = group == "" and ref.kind == "ServiceAccount"
    return group == "rbac.authorization.k8s.io" or is_service_account


def digest_annotation(name: str) -> str:
    """Return the annotation with the digest of the manifests that last wrote an object."""
    return f"addons.kubefort.io/{name}"


def field_manager(name: str) -> str:
    return f"kubefort-addon-{name}"


def ref_of(object_: Object, namespace: str) -> ObjectRef:
    """Return the reference to an object in `namespace`, which also says whether it provides the pod network."""
    kind = object_["kind"]
    is_cni_plugin = kind == "DaemonSet" and "/etc/cni" in json.dumps(object_.get("spec"))
    is_calico = kind == "Installation" and object_["apiVersion"].startswith("operator.tigera.io/")
    name = object_["metadata"]["name"]
    return ObjectRef(object_["apiVersion"], kind, name, namespace, network=is_cni_plugin or is_calico)


async def namespace_of(api: KubernetesClient, object_: Object, default: str) -> str:
    """Return the namespace of an object, or "" if it is cluster-scoped. Raises NotServed for an unknown kind."""
    if not await api.is_namespaced(object_["apiVersion"], object_["kind"]):
        return ""
    return str(object_["metadata"].get("namespace") or default)


def with_objects(record: AddonRecord, objects: Iterable[ObjectRef]) -> AddonRecord:
    """Return the record with these objects. Those that it had before become stale."""
    wanted = {ref.identity: ref for ref in objects}
    stale: dict[ObjectIdentity, ObjectRef] = {}
    for ref in (*record.stale, *record.objects):
        if ref.identity not in wanted:
            stale[ref.identity] = ref
    return replace(record, objects=tuple(wanted.values()), stale=tuple(stale.values()))


async def metadata(api: KubernetesClient, ref: ObjectRef) -> Object | None:
    """Return the metadata of an object, or None if it does not exist."""
    return await api.metadata(ref.kind, ref.name, ref.namespace, ref.api_version)


async def metadata_of_lasting_objects(api: KubernetesClient, record: AddonRecord) -> dict[ObjectRef, Object | None]:
    """Return the metadata of each of an add-on's objects that is not TRANSIENT, or None if it does not exist."""
    limit = asyncio.Semaphore(_CONCURRENT_READS)

    async def read(ref: ObjectRef) -> Object | None:
        async with limit:
            return await metadata(api, ref)

    refs = [ref for ref in record.objects if ref.kind not in TRANSIENT]
    results = await asyncio.gather(*(read(ref) for ref in refs))
    return dict(zip(refs, results, strict=True))


async def missing(api: KubernetesClient, record: AddonRecord) -> list[ObjectRef]:
    """Return the objects of an add-on that someone has deleted."""
    live_metadata = await metadata_of_lasting_objects(api, record)
    return [ref for ref, live in live_metadata.items() if live is None]


def annotations_of(live: Object | None) -> dict[str, str]:
    """Return the annotations in an object's metadata. `live` is None for an object that does not exist."""
    if live is None:
        return {}
    return live.get("annotations") or {}


def release_of(live: Object | None) -> str | None:
    """Return the key of the Helm release that an object's metadata names, or None if it names none."""
    annotations = annotations_of(live)
    if RELEASE_NAME not in annotations:
        return None
    return f"{annotations.get(RELEASE_NAMESPACE)}/{annotations[RELEASE_NAME]}"


def is_ours(records: Records, live: Object) -> bool:
    """Return whether an add-on created the object with this metadata."""
    release_key = release_of(live)
    if release_key is None:
        return CREATED in annotations_of(live)
    record = ADDON_TABLE.get(records, release_key)
    return record is not None and record.release is not None


def is_kept(live: Object) -> bool:
    """Return whether a chart, a manifest or a person has asked that the object is never deleted."""
    annotations = annotations_of(live)
    return annotations.get(POLICY) == "keep" and SHIELDED not in annotations


def with_annotations(wanted: Object, ref: ObjectRef, added_annotations: Object) -> Object:
    """Return an object as it is sent to the API server, with further annotations. Raises KubefortError."""
    given_annotations = wanted["metadata"].get("annotations") or {}
    if not isinstance(given_annotations, dict):
        raise KubefortError(f"{ref}: metadata.annotations is not a mapping")
    # Manifests from `helm template` or `kubectl get` can carry another owner's annotations and the server's fields.
    annotations = {key: value for key, value in given_annotations.items() if key not in _OWNERSHIP_ANNOTATIONS}
    metadata = {key: value for key, value in wanted["metadata"].items() if key not in _SERVER_FIELDS}
    metadata["annotations"] = annotations | added_annotations
    metadata.pop("namespace", None)
    if ref.namespace:
        metadata["namespace"] = ref.namespace
    return {**wanted, "metadata": metadata}


async def uid_to_replace(
    records: Records, api: KubernetesClient, ref: ObjectRef, wanted: Object, manager: str
) -> str | None:
    """Try a change with a dry run, and return the UID of a finished Job or Pod that has to be deleted first.

    Return None if the change can be made in place. Raises KubefortError if it cannot succeed either way.
    """
    # An objection is the API server's reason for rejecting a dry run as invalid.
    objection = await api.objection(wanted, manager)
    if not objection:
        return None
    live = await api.get(ref.kind, ref.name, ref.namespace, ref.api_version)
    # Without a manager, the dry run tries a creation. If that is invalid too, deleting the object does not help.
    if live is None or await api.objection(wanted, manager=None):
        raise KubefortError(f"{ref}: {objection}")

    is_transient = ref.kind in TRANSIENT
    has_finished = is_transient and _has_finished(live)
    if has_finished and is_ours(records, live["metadata"]) and not is_kept(live["metadata"]):
        return str(live["metadata"]["uid"])

    # The hint reads: "[wait until it has finished, ]undo the change, or delete the object[ and its data] with ...".
    wait_first = "wait until it has finished, " if is_transient and not has_finished else ""
    and_data = " and its data" if holds_data(ref) else ""
    raise KubefortError(
        f"{ref} cannot be changed in place: {objection}",
        f"{wait_first}undo the change, or delete the object{and_data} with "
        f"`{kubectl('delete', ref)}`; then run `kfctl apply -f cluster.yaml`",
    )


def _has_finished(job_or_pod: Object) -> bool:
    status = job_or_pod.get("status") or {}
    if status.get("phase") in _FINISHED_STATES:
        return True
    conditions = status.get("conditions") or ()
    return any(
        condition.get("type") in _FINISHED_STATES and condition.get("status") == "True" for condition in conditions
    )


def kubectl(verb: str, ref: ObjectRef) -> str:
    """Return a kubectl command for an object."""
    namespace_flag = f"-n {ref.namespace} " if ref.namespace else ""
    return f"kubectl {namespace_flag}{verb} {ref.kind.lower()} {ref.name}"


async def mark_release(api: KubernetesClient, ref: ObjectRef, record: AddonRecord) -> None:
    """Make an object part of an add-on's Helm release."""
    await annotate(api, ref, release_annotations(record), MANAGED_BY_HELM)


def release_annotations(record: AddonRecord) -> Object:
    """Return the annotations by which Helm recognizes an object as part of the add-on's release."""
    return {RELEASE_NAME: record.name, RELEASE_NAMESPACE: record.namespace}


async def annotate(api: KubernetesClient, ref: ObjectRef, changes: Object, labels: Object | None = None) -> None:
    """Set annotations, and optionally labels, of an object. The value None removes an annotation."""
    metadata = {"annotations": changes}
    if labels:
        metadata["labels"] = labels
    await api.patch(ref.kind, ref.name, {"metadata": metadata}, ref.namespace, ref.api_version)
