"""The inventory of the add-ons' objects, and which of them may be deleted.

The record lists every object that an add-on may have created. The object itself says whether it did: it has the
annotation CREATED, or Helm's annotations name one of the add-ons' releases.
"""

from __future__ import annotations

import asyncio
import json
from collections.abc import Iterable

from kubefort.errors import KubefortError
from kubefort.model.document import Object
from msgspec.structs import replace

from kubefort_coordinator.core.clients.kubernetes.client import KubernetesClient
from kubefort_coordinator.core.state.records.access import Records
from kubefort_coordinator.features.addons.records import ADDON_TABLE, AddonRecord, ObjectRef

CREATED = "kubefort.io/created-by-addon"
RELEASE_NAME = "meta.helm.sh/release-name"
RELEASE_NAMESPACE = "meta.helm.sh/release-namespace"
POLICY = "helm.sh/resource-policy"
SHIELDED = "kubefort.io/kept-for-pruning"
"""Says that Kubefort set POLICY, so that helm leaves the decision about deleting the object to pruning."""
MANAGED_BY_HELM = {"app.kubernetes.io/managed-by": "Helm"}
TRANSIENT = ("Job", "Pod")
"""Kinds whose objects may be deleted when they have finished. They are never reported as missing."""

_CONCURRENT = 8
_DATA = {
    ("", "Namespace"),
    ("", "PersistentVolume"),
    ("", "PersistentVolumeClaim"),
    ("apiextensions.k8s.io", "CustomResourceDefinition"),
}


def holds_data(ref: ObjectRef) -> bool:
    """Return whether deleting the object would also delete data or objects that the add-on did not create."""
    return ref.identity[:2] in _DATA


def grants(ref: ObjectRef) -> bool:
    """Return whether creating the object gives permissions. Owners delete such objects on purpose."""
    return ref.identity[0] == "rbac.authorization.k8s.io" or ref.identity[:2] == ("", "ServiceAccount")


def digest_annotation(name: str) -> str:
    """Return the annotation with the digest of the manifests that last wrote an object."""
    return f"addons.kubefort.io/{name}"


def field_manager(name: str) -> str:
    return f"kubefort-addon-{name}"


def ref_of(found: Object, namespace: str) -> ObjectRef:
    """Return the reference to an object in `namespace`."""
    kind = found["kind"]
    is_plugin = kind == "DaemonSet" and "/etc/cni" in json.dumps(found.get("spec"))
    is_calico = kind == "Installation" and found["apiVersion"].startswith("operator.tigera.io/")
    return ObjectRef(found["apiVersion"], kind, found["metadata"]["name"], namespace, is_plugin or is_calico)


async def locate(api: KubernetesClient, found: Object, default: str) -> str:
    """Return the namespace of an object, or "" if it is cluster-scoped. Raises NotServed for an unknown kind."""
    namespaced = await api.is_namespaced(found["apiVersion"], found["kind"])
    return str(found["metadata"].get("namespace") or default) if namespaced else ""


def with_objects(record: AddonRecord, objects: Iterable[ObjectRef]) -> AddonRecord:
    """Return the record with these objects. Those that it had before become stale."""
    wanted = {each.identity: each for each in objects}
    stale = {each.identity: each for each in (*record.stale, *record.objects) if each.identity not in wanted}
    return replace(record, objects=tuple(wanted.values()), stale=tuple(stale.values()))


async def metadata(api: KubernetesClient, ref: ObjectRef) -> Object | None:
    """Return the metadata of an object, or None if it does not exist."""
    return await api.metadata(ref.kind, ref.name, ref.namespace, ref.api_version)


async def lasting(api: KubernetesClient, record: AddonRecord) -> dict[ObjectRef, Object | None]:
    """Return the `metadata` of each of an add-on's objects that is not TRANSIENT."""
    limit = asyncio.Semaphore(_CONCURRENT)

    async def read(ref: ObjectRef) -> Object | None:
        async with limit:
            return await metadata(api, ref)

    refs = [each for each in record.objects if each.kind not in TRANSIENT]
    return dict(zip(refs, await asyncio.gather(*map(read, refs)), strict=True))


async def missing(api: KubernetesClient, record: AddonRecord) -> list[ObjectRef]:
    """Return the objects of an add-on that someone has deleted."""
    return [ref for ref, live in (await lasting(api, record)).items() if live is None]


def annotations_of(live: Object | None) -> dict[str, str]:
    return (live or {}).get("annotations") or {}


def release_of(live: Object | None) -> str:
    """Return the key of the Helm release that an object's metadata names, or ""."""
    found = annotations_of(live)
    return f"{found.get(RELEASE_NAMESPACE)}/{found[RELEASE_NAME]}" if RELEASE_NAME in found else ""


def is_ours(records: Records, live: Object) -> bool:
    """Return whether an add-on created the object with this metadata."""
    if not (key := release_of(live)):
        return CREATED in annotations_of(live)
    record = ADDON_TABLE.get(records, key)
    return record is not None and record.release is not None


def is_kept(live: Object) -> bool:
    """Return whether a chart, a manifest or a person has asked that the object is never deleted."""
    found = annotations_of(live)
    return found.get(POLICY) == "keep" and SHIELDED not in found


def with_annotations(wanted: Object, ref: ObjectRef, marks: Object) -> Object:
    """Return an object as it is sent to the API server, with these annotations. Raises KubefortError."""
    given = wanted["metadata"].get("annotations") or {}
    if not isinstance(given, dict):
        raise KubefortError(f"{ref}: metadata.annotations is not a mapping")
    # Manifests from `helm template` or `kubectl get` can carry another owner's marks and the server's own fields.
    foreign = (CREATED, SHIELDED, RELEASE_NAME, RELEASE_NAMESPACE)
    dropped = ("namespace", "uid", "resourceVersion", "managedFields", "creationTimestamp")
    metadata = {key: value for key, value in wanted["metadata"].items() if key not in dropped}
    metadata["annotations"] = {key: value for key, value in given.items() if key not in foreign} | marks
    return {**wanted, "metadata": metadata | ({"namespace": ref.namespace} if ref.namespace else {})}


async def must_replace(records: Records, api: KubernetesClient, ref: ObjectRef, wanted: Object, manager: str) -> str:
    """Try a change with a dry run. Return the UID of a finished Job or Pod that has to be deleted first, or "".

    Raises KubefortError if the change cannot succeed.
    """
    if not (objection := await api.objection(wanted, manager)):
        return ""
    live = await api.get(ref.kind, ref.name, ref.namespace, ref.api_version)
    if live is None or await api.objection(wanted, None):
        raise KubefortError(f"{ref}: {objection}")
    status = live.get("status") or {}
    ended = {each.get("type") for each in status.get("conditions") or () if each.get("status") == "True"}
    has_finished = ref.kind in TRANSIENT and bool({status.get("phase"), *ended} & {"Complete", "Succeeded", "Failed"})
    if has_finished and is_ours(records, live["metadata"]) and not is_kept(live["metadata"]):
        return str(live["metadata"]["uid"])
    wait = "wait until it has finished, " if ref.kind in TRANSIENT and not has_finished else ""
    raise KubefortError(
        f"{ref} cannot be changed in place: {objection}",
        f"{wait}undo the change, or delete the object{' and its data' if holds_data(ref) else ''} with "
        f"`{kubectl('delete', ref)}`; then run `kfctl apply -f cluster.yaml`",
    )


def kubectl(verb: str, ref: ObjectRef) -> str:
    """Return a kubectl command for an object."""
    return f"kubectl {f'-n {ref.namespace} ' if ref.namespace else ''}{verb} {ref.kind.lower()} {ref.name}"


async def mark_release(api: KubernetesClient, ref: ObjectRef, record: AddonRecord) -> None:
    """Make an object part of an add-on's Helm release."""
    await annotate(api, ref, release_marks(record), MANAGED_BY_HELM)


def release_marks(record: AddonRecord) -> Object:
    return {RELEASE_NAME: record.name, RELEASE_NAMESPACE: record.namespace}


async def annotate(api: KubernetesClient, ref: ObjectRef, changes: Object, labels: Object | None = None) -> None:
    patch = {"metadata": {"annotations": changes, **({"labels": labels} if labels else {})}}
    await api.patch(ref.kind, ref.name, patch, ref.namespace, ref.api_version)
