"""Install an add-on's manifests with server-side apply."""

import contextlib
from collections.abc import Collection, Iterator, Sequence
from dataclasses import dataclass
from typing import NamedTuple

from kubefort.errors import KubefortError, Refused, Unavailable
from kubefort.model.document import Object
from kubefort.model.settings.addons import Addon

from kubefort_coordinator.core.clients.kubernetes.client import ApiError, KubernetesClient, NotServed, Unexplained
from kubefort_coordinator.core.context import Coordinator
from kubefort_coordinator.lifecycle.addons import content, inventory
from kubefort_coordinator.lifecycle.addons.inventory import CREATED, POLICY, RELEASE_NAME, RELEASE_NAMESPACE, SHIELDED
from kubefort_coordinator.lifecycle.addons.records import ADDON_TABLE, ObjectRef, api_group

_PREREQUISITE_KINDS = ("Namespace", "CustomResourceDefinition")
"""Objects of these kinds are applied first, because the others can depend on them."""
_CRD_API_PREFIX = "apiextensions.k8s.io/"


class _GroupKind(NamedTuple):
    group: str
    kind: str


async def install(coordinator: Coordinator, addon: Addon) -> None:
    """Check all objects with a dry run, and then apply them. Safe to repeat. Raises the client's errors."""
    api = coordinator.kubernetes()
    refs = await _object_refs(coordinator, api, addon)
    if content.download_is_optional(coordinator, addon):
        # This is a new add-on that is listed only by name, which is no consent to overwrite existing objects.
        await _require_no_foreign_objects(coordinator, api, refs)
    uids_to_replace = await replacements(coordinator, api, addon)

    prerequisite_refs = [ref for ref in refs if ref.kind in _PREREQUISITE_KINDS]
    other_refs = [ref for ref in refs if ref.kind not in _PREREQUISITE_KINDS]
    record = inventory.with_objects(content.record_of(coordinator, addon), prerequisite_refs + other_refs)
    ADDON_TABLE.put(coordinator.records, record)

    applier = _ManifestApplier(coordinator, api, addon, refs)
    for ref, wanted in applier.objects(prerequisites=True):
        await applier.create_or_update(ref, wanted, uids_to_replace.get(ref))
    await _create_namespace_if_used(api, addon, refs)
    for ref, wanted in applier.objects(prerequisites=False):
        await applier.create_or_update(ref, wanted, uids_to_replace.get(ref))


async def recreate(coordinator: Coordinator, addon: Addon, missing: Collection[ObjectRef]) -> None:
    """Create these objects, unless they exist by now. Change no other object. Raises the client's errors."""
    api = coordinator.kubernetes()
    refs = await _object_refs(coordinator, api, addon)
    applier = _ManifestApplier(coordinator, api, addon, refs)
    for ref, wanted in applier.objects(prerequisites=True):
        if ref in missing:
            await applier.create_if_missing(ref, wanted)
    await _create_namespace_if_used(api, addon, [ref for ref in refs if ref in missing])
    for ref, wanted in applier.objects(prerequisites=False):
        if ref in missing:
            await applier.create_if_missing(ref, wanted)


async def replacements(coordinator: Coordinator, api: KubernetesClient, addon: Addon) -> dict[ObjectRef, str]:
    """Return the objects that must be deleted and created again, with their UIDs. See `inventory.uid_to_replace`."""
    custom_kinds = _custom_kinds(coordinator, addon)
    manager = inventory.field_manager(addon.name)
    uids: dict[ObjectRef, str] = {}
    for object_ in content.objects(coordinator, addon):
        if _group_kind(object_) in custom_kinds:
            continue  # a dry run would use a schema that is about to change
        with contextlib.suppress(NotServed):
            namespace = await inventory.namespace_of(api, object_, addon.namespace)
            ref = inventory.ref_of(object_, namespace)
            wanted = inventory.with_annotations(object_, ref, {})
            with _name_in_errors(ref):
                uid = await inventory.uid_to_replace(coordinator.records, api, ref, wanted, manager)
            if uid:
                uids[ref] = uid
    return uids


async def _require_no_foreign_objects(
    coordinator: Coordinator, api: KubernetesClient, refs: Sequence[ObjectRef]
) -> None:
    """Raise Refused if one of these objects exists, and no add-on created it."""
    for ref in refs:
        live = await inventory.metadata(api, ref)
        if live and not inventory.is_ours(coordinator.records, live):
            hint = "remove the add-on from cluster.yaml, or uninstall the existing one; then apply the file again"
            raise Refused(f"{ref} exists, and Kubefort did not create it", hint)


async def _object_refs(coordinator: Coordinator, api: KubernetesClient, addon: Addon) -> list[ObjectRef]:
    """Return a reference for each object of the manifests, in their order."""
    # The API server may not know these kinds yet, so their scope comes from their CRDs.
    is_namespaced_by_custom_kind = _custom_kinds(coordinator, addon)
    refs: list[ObjectRef] = []
    for object_ in content.objects(coordinator, addon):
        group_kind = _group_kind(object_)
        if group_kind not in is_namespaced_by_custom_kind:
            namespace = await inventory.namespace_of(api, object_, addon.namespace)
        elif is_namespaced_by_custom_kind[group_kind]:
            namespace = str(object_["metadata"].get("namespace") or addon.namespace)
        else:
            namespace = ""
        refs.append(inventory.ref_of(object_, namespace))
    return refs


def _group_kind(object_: Object) -> _GroupKind:
    return _GroupKind(api_group(object_["apiVersion"]), object_["kind"])


def _custom_kinds(coordinator: Coordinator, addon: Addon) -> dict[_GroupKind, bool]:
    """Return each kind that a CRD in the manifests defines, and whether it is namespaced."""
    is_namespaced: dict[_GroupKind, bool] = {}
    for object_ in content.objects(coordinator, addon):
        if not object_["apiVersion"].startswith(_CRD_API_PREFIX):
            continue
        spec = object_.get("spec")
        if isinstance(spec, dict) and isinstance(spec.get("names"), dict):
            group_kind = _GroupKind(str(spec.get("group")), str(spec["names"].get("kind")))
            is_namespaced[group_kind] = spec.get("scope") != "Cluster"
    return is_namespaced


async def _create_namespace_if_used(api: KubernetesClient, addon: Addon, refs: Sequence[ObjectRef]) -> None:
    if any(ref.namespace == addon.namespace for ref in refs):
        await api.create_if_missing({"apiVersion": "v1", "kind": "Namespace", "metadata": {"name": addon.namespace}})


@dataclass(frozen=True)
class _ManifestApplier:
    """Writes an add-on's objects to the cluster. `refs` has an item for each object of the manifests, in order."""

    coordinator: Coordinator
    api: KubernetesClient
    addon: Addon
    refs: Sequence[ObjectRef]

    def objects(self, *, prerequisites: bool) -> Iterator[tuple[ObjectRef, Object]]:
        """Yield either the Namespaces and CRDs, or all other objects, each with its reference."""
        for ref, wanted in zip(self.refs, content.objects(self.coordinator, self.addon), strict=True):
            is_prerequisite = ref.kind in _PREREQUISITE_KINDS
            if is_prerequisite == prerequisites:
                yield ref, wanted

    async def create_or_update(self, ref: ObjectRef, wanted: Object, uid_to_replace: str | None) -> None:
        """Apply an object. With `uid_to_replace`, first delete the existing object that has this UID."""
        if uid_to_replace is not None:
            await self.api.delete_exactly(ref.kind, ref.name, ref.namespace, ref.api_version, uid_to_replace)
        live = await inventory.metadata(self.api, ref)
        if uid_to_replace is not None and live and live["uid"] == uid_to_replace:
            raise Unavailable(f"{ref} is being deleted")
        with _name_in_errors(ref):
            await self._apply(ref, wanted, live)

    async def create_if_missing(self, ref: ObjectRef, wanted: Object) -> None:
        if await inventory.metadata(self.api, ref) is None:
            with _name_in_errors(ref):
                await self._apply(ref, wanted, live=None)

    async def _apply(self, ref: ObjectRef, wanted: Object, live: Object | None) -> None:
        """Apply an object with the add-on's annotations. `live` is its current metadata, or None if it is new."""
        is_ours = live is None or inventory.is_ours(self.coordinator.records, live)
        annotations = {inventory.digest_annotation(self.addon.name): content.digest(self.addon)}
        if is_ours:
            annotations[CREATED] = "true"
        wanted = inventory.with_annotations(wanted, ref, annotations)

        manager = inventory.field_manager(self.addon.name)
        try:
            await self.api.apply(wanted, manager)
        except Unexplained as error:
            # The cause is the object or etcd. If it is the object, this dry run raises Unexplained as well.
            await self.api.objection(wanted, manager)
            raise Unavailable(error.message) from error

        # An object that has moved here from a chart still has the annotations from that time.
        obsolete: set[str] = set()
        if is_ours:
            obsolete.update((RELEASE_NAME, RELEASE_NAMESPACE))
        if POLICY in wanted["metadata"]["annotations"]:
            # SHIELDED says that Kubefort has set the resource policy. Now the manifest sets it, so pruning must obey.
            obsolete.add(SHIELDED)
        removals = {key: None for key in inventory.annotations_of(live) if key in obsolete}
        if removals:
            await inventory.annotate(self.api, ref, removals)


@contextlib.contextmanager
def _name_in_errors(ref: ObjectRef) -> Iterator[None]:
    """Add the object's name to the client's errors."""
    try:
        yield
    except ApiError as error:
        raise KubefortError(f"{ref}: {error.message}") from error
    except Unavailable as error:
        raise type(error)(f"{ref}: {error.message}") from error
