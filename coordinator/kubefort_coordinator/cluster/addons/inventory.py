"""The inventory of the add-ons' objects, and which of them may be deleted.

The record lists every object that an add-on may have created. The object itself says whether it did: it has the
annotation CREATED, or Helm's annotations name one of the add-ons' releases.
"""

from __future__ import annotations

import json
from collections.abc import Iterable

from kubefort.model.addons import POD_NETWORK
from kubefort.model.document import Object
from msgspec.structs import replace

from kubefort_coordinator.clients.kubernetes.client import KubernetesClient
from kubefort_coordinator.state.records import Records
from kubefort_coordinator.state.records.addons import AddonRecord, ObjectRef

CREATED = "kubefort.io/created-by-addon"
RELEASE_NAME, RELEASE_NAMESPACE = "meta.helm.sh/release-name", "meta.helm.sh/release-namespace"
POLICY = "helm.sh/resource-policy"
TRANSIENT = ("Job", "Pod")
"""Kinds whose objects may be deleted when they have finished. They are never reported as missing."""

_DATA = {
    ("", "Namespace"),
    ("", "PersistentVolume"),
    ("", "PersistentVolumeClaim"),
    ("apiextensions.k8s.io", "CustomResourceDefinition"),
}


def holds_data(ref: ObjectRef) -> bool:
    """Return whether deleting the object would also delete data or objects that the add-on did not create."""
    return ref.identity[:2] in _DATA


def digest_annotation(name: str) -> str:
    """Return the annotation with the digest of the manifests that last wrote an object."""
    return f"addons.kubefort.io/{name}"


def field_manager(name: str) -> str:
    return f"kubefort-addon-{name}"


def ref_of(addon: str, found: Object, namespace: str) -> ObjectRef:
    """Return the reference to an object in `namespace`."""
    kind = found["kind"]
    is_plugin = kind == "DaemonSet" and (addon == POD_NETWORK or "/etc/cni" in json.dumps(found.get("spec")))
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


def annotations_of(live: Object | None) -> dict[str, str]:
    return (live or {}).get("annotations") or {}


def is_ours(records: Records, live: Object) -> bool:
    """Return whether an add-on created the object with this metadata, and Helm is not told to keep it."""
    found = annotations_of(live)
    if RELEASE_NAME not in found:
        return CREATED in found
    record = records.addon(f"{found.get(RELEASE_NAMESPACE)}/{found[RELEASE_NAME]}")
    return record is not None and record.release is not None and (CREATED in found or found.get(POLICY) != "keep")


async def annotate(api: KubernetesClient, ref: ObjectRef, changes: Object, labels: Object | None = None) -> None:
    patch = {"metadata": {"annotations": changes, **({"labels": labels} if labels else {})}}
    await api.patch(ref.kind, ref.name, patch, ref.namespace, ref.api_version)
