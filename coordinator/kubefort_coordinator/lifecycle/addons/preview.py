"""List the hooks, deletions and replaced secrets of a change of the add-ons. Nothing is changed."""

import asyncio
import base64
import zlib
from collections import defaultdict
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, field
from typing import Literal

from kubefort.errors import KubefortError
from kubefort.model.document import Object
from kubefort.model.operations.operation import Loss
from kubefort.model.settings.addons import Addon, AddonArguments, api_versions_of
from kubefort.model.settings.cluster import Cluster
from kubefort.model.text import format_names
from kubefort.system.retry import within
from msgspec.structs import replace

from kubefort_coordinator.core.clients.kubernetes.client import KubernetesClient
from kubefort_coordinator.core.context import Coordinator
from kubefort_coordinator.lifecycle.addons import charts, content, drift, manifests, prune, releases
from kubefort_coordinator.lifecycle.addons.records import ADDON_TABLE, AddonRecord, ObjectIdentity, ObjectRef

TIMEOUT_S = 60.0
_CRD = "CustomResourceDefinition"
_MAX_CHART_BYTES = 32 << 20
_GZIP_WBITS = 31


async def consequences(coordinator: Coordinator, cluster: Cluster, arguments: AddonArguments) -> list[str | Loss]:
    """Return the steps and the losses of changing to the add-ons of `cluster`, in order.

    If the preview fails or times out, the list ends with a line and a loss that say that it is incomplete.
    """
    preview = _AddonPreview(coordinator, coordinator.kubernetes(), arguments)
    try:
        await within(TIMEOUT_S, preview.run(cluster))
    except (KubefortError, TimeoutError) as error:
        reason = error.message if isinstance(error, KubefortError) else f"timed out after {TIMEOUT_S:.0f} s"
        message = "addons: further hooks and deletions are unknown"
        preview.consequences.append(f"{message}: {reason}")
        preview.consequences.append(Loss("unchecked", message))
    return preview.consequences


def _kind_and_name(object_: Object) -> str:
    return f"{object_['kind']} {object_['metadata']['name']}"


@dataclass
class _AddonPreview:
    """A walk through the installation and the pruning of the add-ons that only notes what they would do.

    Attributes:
        consequences: The result so far.
        future_objects: The objects that each listed add-on will have, by the key of its record.
        new_apis: The API versions that the CRDs of the add-ons previewed so far will add.
        installed: The kind and the name of each object that any add-on has now.
    """

    coordinator: Coordinator
    api: KubernetesClient
    arguments: AddonArguments
    consequences: list[str | Loss] = field(default_factory=list)
    future_objects: dict[str, set[ObjectIdentity]] = field(default_factory=lambda: defaultdict(set))
    new_apis: list[str] = field(default_factory=list)
    installed: set[tuple[str, str]] = field(default_factory=set)

    async def run(self, cluster: Cluster) -> None:
        """Note the consequences of installing the listed add-ons, removing the others, and pruning old objects."""
        for record in ADDON_TABLE.all(self.coordinator.records):
            self.installed.update((ref.kind, ref.name) for ref in (*record.objects, *record.stale))

        listed = [content.record_of(self.coordinator, addon) for addon in cluster.all_addons]
        for addon, record in zip(cluster.all_addons, listed, strict=True):
            try:
                await self._preview_addon(addon, record)  # also fills `future_objects`
            except KubefortError as error:
                reason = content.without_secrets(self.coordinator, addon, error.message)
                raise KubefortError(f"add-on {addon.name}: {reason}") from None

        # The add-on that will have each object. Pruning does not delete an object that one of them claims.
        claims: dict[ObjectIdentity, AddonRecord] = {}
        for record in listed:
            for identity in self.future_objects[record.key]:
                claims[identity] = record
        for record in content.removed(self.coordinator, cluster.all_addons):
            refreshed_record = await charts.refreshed(self.api, record)
            await self._preview_pruning(refreshed_record, claims, is_removed=True)
        for record in reversed(listed):
            await self._preview_pruning(record, claims, is_removed=False)

    async def _preview_addon(self, addon: Addon, record: AddonRecord) -> None:
        """Note what installing a listed add-on does, and which objects it has afterwards."""
        if not await self._needs_preview(addon):
            self._keep_current_objects(record)
        elif addon.chart is None:
            await self._preview_manifests(addon, record)
        else:
            history = await charts.require_own_history(self.api, record)
            if await charts.is_current(self.coordinator, self.api, addon, history):
                self._keep_current_objects(record)
            else:
                await self._preview_chart(addon, record, upgrade=charts.is_upgrade(history))

    async def _needs_preview(self, addon: Addon) -> bool:
        if addon.name not in self.arguments.install:
            return False
        if await drift.only_missing(self.coordinator, self.api, addon) is not None:
            return False  # at most, deleted objects are created again
        # An add-on whose download is optional replaces nothing, so a plan does not wait for the download.
        return not content.download_is_optional(self.coordinator, addon)

    def _keep_current_objects(self, record: AddonRecord) -> None:
        self.future_objects[record.key] = {ref.identity for ref in record.objects}

    async def _preview_manifests(self, addon: Addon, record: AddonRecord) -> None:
        coordinator = self.coordinator
        if addon.artifact_name:
            stored_file = coordinator.pki.store_file(await charts.archive(coordinator, addon), dry_run=True)
            addon = replace(addon, manifests=(stored_file,))
        for object_ in content.objects(coordinator, addon):
            self._add_future_object(addon, record, object_)
            await self._note_replaced_secret(addon, record, object_)
        skipped_hooks = [_kind_and_name(hook) for hook in content.skipped_hooks(coordinator, addon)]
        self._note(record, "skip the Helm hook", skipped_hooks)
        self._note(record, "delete and recreate", await manifests.replacements(coordinator, self.api, addon))

    async def _preview_chart(self, addon: Addon, record: AddonRecord, *, upgrade: bool) -> None:
        """Note a chart's hooks, its future objects, and the objects and generated values that installing it
        replaces.
        """
        coordinator = self.coordinator
        chart = await charts.archive(coordinator, addon)
        apis = [*await self.api.api_versions(), *self.new_apis]
        rendered = await charts.render(coordinator, self.api, addon, chart, apis, upgrade=upgrade)
        self._note_install_hooks(record, rendered, upgrade=upgrade)

        without_hooks = [item for item in rendered if not content.hook_events(item.body)]
        for item in without_hooks:
            await asyncio.sleep(0)
            # `render` parses only the header of a CRD, but its API versions are in its spec.
            complete_object = releases.objects(item.text)[0] if item.body["kind"] == _CRD else item.body
            self._add_future_object(addon, record, complete_object)
        objects = [item.body for item in without_hooks]
        self._note(record, "delete and recreate", await charts.replacements(coordinator, self.api, record, objects))

        caveat = ", unless the chart reads the current ones from the cluster" if _may_look_up(chart) else ""
        for object_ in objects:
            await self._note_replaced_secret(addon, record, object_, caveat)

        # Other kinds can have generated values too. Such an object differs if the chart is rendered a second time.
        existing = [object_ for object_ in objects if not _is_secret(object_) and self._is_installed(object_)]
        if existing:
            rendered_again = await charts.render(coordinator, self.api, addon, chart, apis, upgrade=upgrade)
            objects_again = [item.body for item in rendered_again]
            names = [_kind_and_name(object_) + caveat for object_ in existing if object_ not in objects_again]
            self._note(record, "replace the generated values in", names, loss="credentials")

    def _note_install_hooks(
        self, record: AddonRecord, rendered: Sequence[releases.ManifestObject], *, upgrade: bool
    ) -> None:
        events = ("pre-upgrade", "post-upgrade") if upgrade else ("pre-install", "post-install")
        for event in events:
            hooks = [_kind_and_name(item.body) for item in rendered if event in content.hook_events(item.body)]
            self._note(record, f"run the {event} hook", hooks)

    async def _note_replaced_secret(self, addon: Addon, record: AddonRecord, object_: Object, caveat: str = "") -> None:
        """Note the values that an object replaces, if it is a Secret. `caveat` is appended to the line."""
        if not _is_secret(object_):
            return
        if keys := await _replaced_keys(self.api, object_, addon.namespace):
            subject = f"{', '.join(keys)} in {_kind_and_name(object_)}{caveat}"
            self._note(record, "replace the values of", [subject], loss="credentials")

    def _is_installed(self, object_: Object) -> bool:
        return (object_["kind"], object_["metadata"]["name"]) in self.installed

    def _add_future_object(self, addon: Addon, record: AddonRecord, object_: Object) -> None:
        self.new_apis += api_versions_of(object_)
        metadata = object_["metadata"]
        # Its kind may not exist yet, so the scope is unknown. Add it both as cluster-scoped and as namespaced.
        for namespace in ("", str(metadata.get("namespace") or addon.namespace)):
            ref = ObjectRef(object_["apiVersion"], object_["kind"], metadata["name"], namespace)
            self.future_objects[record.key].add(ref.identity)

    async def _preview_pruning(self, record: AddonRecord, claims: prune.Claims, *, is_removed: bool) -> None:
        future_objects = self.future_objects[record.key]
        given_up = [ref for ref in (*record.stale, *record.objects) if ref.identity not in future_objects]
        decision = await prune.decide(self.coordinator, self.api, record, given_up, claims)
        if is_removed:
            await self._note_delete_hooks(record, decision)
        for ref in decision.moved:
            if ref.identity in claims:
                self._note(record, "hand over", [f"{ref} to {claims[ref.identity].name}"])
        self._note(record, "keep", decision.kept)
        self._note(record, "delete", reversed(decision.to_delete), loss="data")

    async def _note_delete_hooks(self, record: AddonRecord, decision: prune.PruneDecision) -> None:
        skip_requested = record.name in self.arguments.skip_delete_hooks
        skip_reason = prune.reason_to_skip_hooks(decision, skip_requested=skip_requested)
        for hook in await charts.delete_hooks(self.api, record):
            if skip_reason:
                self._note(record, "skip the", [f"{hook}, because {skip_reason}"])
            else:
                self._note(record, "run the", [hook], loss="data")

    def _note(
        self,
        record: AddonRecord,
        action: str,
        subjects: Iterable[object],
        loss: Literal["data", "credentials"] | None = None,
    ) -> None:
        """Add a line for each subject of an action. With `loss`, also add one loss that names all subjects."""
        prefix = f"addons.{record.name}: {action}"
        names = [str(subject) for subject in subjects]
        self.consequences += [f"{prefix} {name}" for name in names]
        if loss and names:
            self.consequences.append(Loss(loss, f"{prefix} {format_names(names)}"))


def _is_secret(object_: Object) -> bool:
    return (object_["apiVersion"], object_["kind"]) == ("v1", "Secret")


async def _replaced_keys(api: KubernetesClient, wanted: Object, default_namespace: str) -> list[str]:
    """Return the keys of an existing Secret to which `wanted` gives another value."""
    namespace = wanted["metadata"].get("namespace") or default_namespace
    live = await api.get("Secret", wanted["metadata"]["name"], namespace)
    if live is None:
        return []
    old_data = live.get("data") or {}
    new_data = _encoded_data(wanted)
    return sorted(key for key in old_data if key in new_data and new_data[key] != old_data[key])


def _encoded_data(secret: Object) -> dict[str, str]:
    """Return the values of a Secret's manifest as the API server would return them: in base64, without whitespace."""
    encoded: dict[str, str] = {}
    if isinstance(secret.get("data"), dict):
        for key, value in secret["data"].items():
            encoded[key] = "".join(str(value).split())
    if isinstance(secret.get("stringData"), dict):
        for key, value in secret["stringData"].items():
            encoded[key] = base64.b64encode(str(value).encode()).decode()
    return encoded


def _may_look_up(chart: bytes) -> bool:
    """Return whether a chart archive may read values from the cluster, which `helm template` cannot do."""
    try:
        tar = zlib.decompressobj(wbits=_GZIP_WBITS).decompress(chart, _MAX_CHART_BYTES)
    except zlib.error:
        return True
    # A packed subchart cannot be searched, so it may use Helm's `lookup` function too.
    has_packed_subchart = b".tgz\0" in tar
    return b"lookup" in tar or has_packed_subchart
