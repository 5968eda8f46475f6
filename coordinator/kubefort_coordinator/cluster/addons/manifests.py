"""Install an add-on's manifests with server-side apply."""

from __future__ import annotations

from collections.abc import Iterator

from kubefort.errors import KubefortError, Unavailable
from kubefort.model.addons import Addon
from kubefort.model.document import Object

from kubefort_coordinator.clients.kubernetes.client import ApiError, KubernetesClient
from kubefort_coordinator.cluster.addons import content, inventory
from kubefort_coordinator.cluster.addons.inventory import CREATED, RELEASE_NAME, RELEASE_NAMESPACE
from kubefort_coordinator.context import Coordinator
from kubefort_coordinator.state.records.addons import ObjectRef

_FIRST = ("Namespace", "CustomResourceDefinition")
_CRD = "apiextensions.k8s.io/"


async def install(coordinator: Coordinator, addon: Addon, *, only_missing: bool = False) -> None:
    """Apply the Namespaces and CRDs, then the other objects in order. Safe to repeat. Raises the client's errors."""
    api, defined = coordinator.kubernetes(), dict(_defined_kinds(coordinator, addon))
    refs = []
    for each in content.objects(coordinator, addon):
        namespaced = defined.get((each["apiVersion"].rpartition("/")[0], each["kind"]))
        if namespaced is None:
            namespace = await inventory.locate(api, each, addon.namespace)
        else:
            namespace = str(each["metadata"].get("namespace") or addon.namespace) if namespaced else ""
        refs.append(inventory.ref_of(addon.name, each, namespace))
    ordered = sorted(refs, key=lambda ref: ref.kind not in _FIRST)
    coordinator.records.put_addon(inventory.with_objects(content.record_of(coordinator, addon), ordered))
    for is_first in (True, False):
        if not is_first and any(ref.namespace == addon.namespace for ref in refs):
            await api.create_if_missing(
                {"apiVersion": "v1", "kind": "Namespace", "metadata": {"name": addon.namespace}}
            )
        for ref, each in zip(refs, content.objects(coordinator, addon), strict=True):
            if (ref.kind in _FIRST) == is_first:
                live = await inventory.metadata(api, ref)
                if not only_missing or (live is None and ref.kind not in inventory.TRANSIENT):
                    await _apply(coordinator, api, addon, ref, each, live)


def _defined_kinds(coordinator: Coordinator, addon: Addon) -> Iterator[tuple[tuple[str, str], bool]]:
    """Yield the group and kind of each CRD in the manifests, and whether it is namespaced."""
    for each in content.objects(coordinator, addon):
        spec = each.get("spec")
        if each["apiVersion"].startswith(_CRD) and isinstance(spec, dict) and isinstance(spec.get("names"), dict):
            yield (str(spec.get("group")), str(spec["names"].get("kind"))), spec.get("scope") != "Cluster"


async def _apply(
    coordinator: Coordinator, api: KubernetesClient, addon: Addon, ref: ObjectRef, wanted: Object, live: Object | None
) -> None:
    is_ours = live is None or inventory.is_ours(coordinator.records, live)
    given = wanted["metadata"].get("annotations") or {}
    if not isinstance(given, dict):
        raise KubefortError(f"{ref}: metadata.annotations is not a mapping")
    # Manifests from `helm template` or `kubectl get` can carry another owner's marks and the server's own fields.
    marks = {key: value for key, value in given.items() if key not in (CREATED, RELEASE_NAME, RELEASE_NAMESPACE)}
    marks |= {inventory.digest_annotation(addon.name): content.digest(addon)} | ({CREATED: "true"} if is_ours else {})
    dropped = ("namespace", "uid", "resourceVersion", "managedFields", "creationTimestamp")
    metadata = {key: value for key, value in wanted["metadata"].items() if key not in dropped}
    metadata |= {"annotations": marks} | ({"namespace": ref.namespace} if ref.namespace else {})
    try:
        await api.apply({**wanted, "metadata": metadata}, inventory.field_manager(addon.name))
    except ApiError as error:
        raise KubefortError(f"{ref}: {error.message}") from error
    except Unavailable as error:
        raise Unavailable(f"{ref}: {error.message}") from error
    if is_ours and RELEASE_NAME in inventory.annotations_of(live):  # it has moved here from a chart
        await inventory.annotate(api, ref, {RELEASE_NAME: None, RELEASE_NAMESPACE: None})
