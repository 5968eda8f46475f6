"""Install an add-on's manifests with server-side apply."""

from __future__ import annotations

import contextlib
from collections.abc import Collection, Iterator, Mapping, Sequence

from kubefort.errors import KubefortError, Refused, Unavailable
from kubefort.model.document import Object
from kubefort.model.settings.addons import Addon

from kubefort_coordinator.core.clients.kubernetes.client import ApiError, KubernetesClient, NotServed, Unexplained
from kubefort_coordinator.core.context import Coordinator
from kubefort_coordinator.features.addons import content, inventory
from kubefort_coordinator.features.addons.inventory import CREATED, POLICY, RELEASE_NAME, RELEASE_NAMESPACE, SHIELDED
from kubefort_coordinator.features.addons.records import ADDON_TABLE, ObjectRef

_FIRST = ("Namespace", "CustomResourceDefinition")
_CRD = "apiextensions.k8s.io/"


async def install(coordinator: Coordinator, addon: Addon) -> None:
    """Check all objects with a dry run, and then apply them. Safe to repeat. Raises the client's errors."""
    api = coordinator.kubernetes()
    refs = await _refs(coordinator, api, addon)
    for ref in refs if content.may_wait(coordinator, addon) else ():  # only a name is no consent to overwrite
        if (live := await inventory.metadata(api, ref)) and not inventory.is_ours(coordinator.records, live):
            hint = "remove the add-on from cluster.yaml, or uninstall the existing one; then apply the file again"
            raise Refused(f"{ref} exists, and Kubefort did not create it", hint)
    replaced = await replacements(coordinator, api, addon)
    ordered = sorted(refs, key=lambda ref: ref.kind not in _FIRST)
    ADDON_TABLE.put(coordinator.records, inventory.with_objects(content.record_of(coordinator, addon), ordered))
    await _apply_all(coordinator, api, addon, refs, replaced)


async def recreate(coordinator: Coordinator, addon: Addon, missing: Collection[ObjectRef]) -> None:
    """Create these objects, unless they exist by now. Change no other object. Raises the client's errors."""
    api = coordinator.kubernetes()
    refs = [ref if ref in missing else None for ref in await _refs(coordinator, api, addon)]
    await _apply_all(coordinator, api, addon, refs, None)


async def replacements(coordinator: Coordinator, api: KubernetesClient, addon: Addon) -> dict[ObjectRef, str]:
    """Return the objects that must be deleted and created again, with their UIDs. See `inventory.must_replace`."""
    defined = dict(_defined_kinds(coordinator, addon))
    found = {}
    for each in content.objects(coordinator, addon):
        if (each["apiVersion"].rpartition("/")[0], each["kind"]) in defined:
            continue  # its schema is about to change
        with contextlib.suppress(NotServed):
            ref = inventory.ref_of(each, await inventory.locate(api, each, addon.namespace))
            wanted, manager = inventory.with_annotations(each, ref, {}), inventory.field_manager(addon.name)
            with _naming(ref):
                if uid := await inventory.must_replace(coordinator.records, api, ref, wanted, manager):
                    found[ref] = uid
    return found


async def _refs(coordinator: Coordinator, api: KubernetesClient, addon: Addon) -> list[ObjectRef]:
    defined = dict(_defined_kinds(coordinator, addon))
    refs = []
    for each in content.objects(coordinator, addon):
        namespaced = defined.get((each["apiVersion"].rpartition("/")[0], each["kind"]))
        if namespaced is None:
            namespace = await inventory.locate(api, each, addon.namespace)
        else:
            namespace = str(each["metadata"].get("namespace") or addon.namespace) if namespaced else ""
        refs.append(inventory.ref_of(each, namespace))
    return refs


async def _apply_all(
    coordinator: Coordinator,
    api: KubernetesClient,
    addon: Addon,
    refs: Sequence[ObjectRef | None],
    replaced: Mapping[ObjectRef, str] | None,
) -> None:
    """Apply the Namespaces and CRDs, then the other objects in order. If `replaced` is None, only create objects.

    `refs` has an item for each object of the manifests, which is None to skip it.
    """
    for is_first in (True, False):
        if not is_first and any(ref and ref.namespace == addon.namespace for ref in refs):
            await api.create_if_missing(
                {"apiVersion": "v1", "kind": "Namespace", "metadata": {"name": addon.namespace}}
            )
        for ref, each in zip(refs, content.objects(coordinator, addon), strict=True):
            if ref is None or (ref.kind in _FIRST) != is_first:
                continue
            if replaced and ref in replaced:
                await api.delete_exactly(ref.kind, ref.name, ref.namespace, ref.api_version, replaced[ref])
            live = await inventory.metadata(api, ref)
            if live and replaced and live["uid"] == replaced.get(ref):
                raise Unavailable(f"{ref} is being deleted")
            if live is None or replaced is not None:
                with _naming(ref):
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
    marks = {inventory.digest_annotation(addon.name): content.digest(addon)} | ({CREATED: "true"} if is_ours else {})
    wanted = inventory.with_annotations(wanted, ref, marks)
    manager = inventory.field_manager(addon.name)
    try:
        await api.apply(wanted, manager)
    except Unexplained as error:
        await api.objection(wanted, manager)  # fails in the same way if the object is the cause, and not etcd
        raise Unavailable(error.message) from error
    obsolete = [RELEASE_NAME, RELEASE_NAMESPACE] if is_ours else []  # if it has moved here from a chart
    obsolete += [SHIELDED] if POLICY in wanted["metadata"]["annotations"] else []
    if found := set(obsolete) & set(inventory.annotations_of(live)):
        await inventory.annotate(api, ref, dict.fromkeys(found))


@contextlib.contextmanager
def _naming(ref: ObjectRef) -> Iterator[None]:
    """Add the object's name to the client's errors."""
    try:
        yield
    except ApiError as error:
        raise KubefortError(f"{ref}: {error.message}") from error
    except Unavailable as error:
        raise type(error)(f"{ref}: {error.message}") from error
