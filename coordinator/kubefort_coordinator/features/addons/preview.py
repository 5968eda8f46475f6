"""List the hooks, deletions and replaced secrets of a change of the add-ons. Nothing is changed."""

from __future__ import annotations

import asyncio
import base64
import contextlib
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
from kubefort_coordinator.features.addons import (
    charts,
    content,
    drift,
    manifests,
    prune,
    releases,
)
from kubefort_coordinator.features.addons.records import ADDON_TABLE, AddonRecord, ObjectRef

TIMEOUT_S = 60.0
_CRD = "CustomResourceDefinition"
_MAX_CHART_BYTES = 32 << 20


async def consequences(coordinator: Coordinator, cluster: Cluster, arguments: AddonArguments) -> list[str | Loss]:
    """Return what changing to the add-ons of `cluster` does, in order, and its losses. Say if something is unknown."""
    preview = _Preview(coordinator, coordinator.kubernetes(), arguments)
    try:
        await within(TIMEOUT_S, preview.run(cluster))
    except (KubefortError, TimeoutError) as error:
        why = error.message if isinstance(error, KubefortError) else f"timed out after {TIMEOUT_S:.0f} s"
        unknown = "addons: further hooks and deletions are unknown"
        preview.found += [f"{unknown}: {why}", Loss("unchecked", unknown)]
    return preview.found


def _name(found: Object) -> str:
    return f"{found['kind']} {found['metadata']['name']}"


@dataclass
class _Preview:
    """`objects` has each listed add-on's objects by its key, and `apis` the API versions that their CRDs define.

    `installed` has the kind and the name of each object that any add-on has now.
    """

    coordinator: Coordinator
    api: KubernetesClient
    arguments: AddonArguments
    found: list[str | Loss] = field(default_factory=list)
    objects: dict[str, set[tuple[str, ...]]] = field(default_factory=lambda: defaultdict(set))
    apis: list[str] = field(default_factory=list)
    installed: set[tuple[str, str]] = field(default_factory=set)

    async def run(self, cluster: Cluster) -> None:
        records = ADDON_TABLE.all(self.coordinator.records)
        self.installed = {(ref.kind, ref.name) for each in records for ref in (*each.objects, *each.stale)}
        listed = [content.record_of(self.coordinator, each) for each in cluster.all_addons]
        for addon, record in zip(cluster.all_addons, listed, strict=True):
            try:
                if not await self._install(addon, record):
                    self.objects[record.key] = {ref.identity for ref in record.objects}
            except KubefortError as error:
                why = content.without_secrets(self.coordinator, addon, error.message)
                raise KubefortError(f"add-on {addon.name}: {why}") from None
        claims = {identity: record for record in listed for identity in self.objects[record.key]}
        for record in content.removed(self.coordinator, cluster.all_addons):
            await self._prune(await charts.refreshed(self.api, record), claims, is_removed=True)
        for record in reversed(listed):
            await self._prune(record, claims, is_removed=False)

    async def _install(self, addon: Addon, record: AddonRecord) -> bool:
        """Note what an installation does. Return False if the add-on keeps its objects."""
        coordinator = self.coordinator
        api = self.api
        if addon.name not in self.arguments.install or await drift.only_missing(coordinator, api, addon) is not None:
            return False
        if content.may_wait(coordinator, addon):  # it replaces nothing, so a plan does not wait for its download
            return False
        if addon.chart is None:
            if addon.artifact_name:
                stored = coordinator.pki.store_file(await charts.archive(coordinator, addon), dry_run=True)
                addon = replace(addon, manifests=(stored,))
            for each in content.objects(coordinator, addon):
                self._claim(addon, record, each)
                await self._note_secret(addon, record, each)
            skipped = content.objects(coordinator, addon, skipped=True)
            self._note(record, "skip the Helm hook", map(_name, skipped))
            self._note(record, "delete and recreate", await manifests.replacements(coordinator, api, addon))
            return True
        history = await charts.own_history(api, record)
        if await charts.is_current(coordinator, api, addon, history):
            return False
        chart = await charts.archive(coordinator, addon)
        upgrade = charts.is_upgrade(history)
        apis = [*await api.api_versions(), *self.apis]
        rendered = await charts.render(coordinator, api, addon, chart, apis, upgrade=upgrade)
        for event in ("pre-upgrade", "post-upgrade") if upgrade else ("pre-install", "post-install"):
            hooks = (each for _, each in rendered if event in content.hook_events(each))
            self._note(record, f"run the {event} hook", map(_name, hooks))
        objects = [(text, each) for text, each in rendered if not content.hook_events(each)]
        for text, each in objects:
            await asyncio.sleep(0)
            self._claim(addon, record, releases.objects(text)[0] if each["kind"] == _CRD else each)
        replaced = await charts.replacements(coordinator, api, record, [each for _, each in objects])
        self._note(record, "delete and recreate", replaced)
        caveat = ", unless the chart reads the current ones from the cluster" * _may_look_up(chart)
        for _, each in objects:
            await self._note_secret(addon, record, each, caveat)
        others = [each for _, each in objects if not _is_secret(each) and self._is_installed(each)]
        if others:
            again = await charts.render(coordinator, api, addon, chart, apis, upgrade=upgrade)
            changing = _unstable(others, [each for _, each in again])
            self._note(
                record, "replace the generated values in", (_name(each) + caveat for each in changing), "credentials"
            )
        return True

    async def _note_secret(self, addon: Addon, record: AddonRecord, found: Object, caveat: str = "") -> None:
        if _is_secret(found) and (keys := await _replaced_keys(self.api, found, addon.namespace)):
            self._note(record, "replace the values of", [f"{', '.join(keys)} in {_name(found)}{caveat}"], "credentials")

    def _is_installed(self, found: Object) -> bool:
        return (found["kind"], found["metadata"]["name"]) in self.installed

    def _claim(self, addon: Addon, record: AddonRecord, found: Object) -> None:
        self.apis += api_versions_of(found)
        for namespace in ("", str(found["metadata"].get("namespace") or addon.namespace)):  # its kind may not exist yet
            ref = ObjectRef(found["apiVersion"], found["kind"], found["metadata"]["name"], namespace)
            self.objects[record.key].add(ref.identity)

    async def _prune(self, record: AddonRecord, claims: prune.Claims, *, is_removed: bool) -> None:
        refs = [ref for ref in (*record.stale, *record.objects) if ref.identity not in self.objects[record.key]]
        verdict = await prune.judge(self.coordinator, self.api, record, refs, claims)
        skipped = prune.why_no_hooks(verdict, record.name in self.arguments.skip_delete_hooks)
        for hook in await charts.delete_hooks(self.api, record) if is_removed else ():
            if skipped:
                self._note(record, "skip the", [f"{hook}, because {skipped}"])
            else:
                self._note(record, "run the", [hook], "data")
        for ref in (each for each in verdict.moved if each.identity in claims):
            self._note(record, "hand over", [f"{ref} to {claims[ref.identity].name}"])
        self._note(record, "keep", verdict.kept)
        self._note(record, "delete", reversed(verdict.doomed), "data")

    def _note(
        self, record: AddonRecord, verb: str, subjects: Iterable[object], loss: Literal["", "data", "credentials"] = ""
    ) -> None:
        what = f"addons.{record.name}: {verb}"
        names = list(map(str, subjects))
        self.found += [f"{what} {name}" for name in names]
        if loss and names:
            self.found.append(Loss(loss, f"{what} {format_names(names)}"))


def _is_secret(found: Object) -> bool:
    return (found["apiVersion"], found["kind"]) == ("v1", "Secret")


async def _replaced_keys(api: KubernetesClient, wanted: Object, namespace: str) -> list[str]:
    """Return the keys of an existing Secret to which `wanted` gives another value."""
    live = await api.get("Secret", wanted["metadata"]["name"], wanted["metadata"].get("namespace") or namespace)
    data, texts = (each if isinstance(each := wanted.get(key), dict) else {} for key in ("data", "stringData"))
    new = {key: "".join(str(value).split()) for key, value in data.items()}
    new |= {key: base64.b64encode(str(value).encode()).decode() for key, value in texts.items()}
    return sorted(key for key, value in ((live or {}).get("data") or {}).items() if new.get(key, value) != value)


def _unstable(first: Sequence[Object], second: Sequence[Object]) -> list[Object]:
    """Return the objects of `first` that the same chart and values have rendered differently the second time."""
    return [each for each in first if each not in second]


def _may_look_up(chart: bytes) -> bool:
    """Return whether a chart archive may read values from the cluster, which `helm template` cannot do."""
    with contextlib.suppress(zlib.error):
        content = zlib.decompressobj(wbits=31).decompress(chart, _MAX_CHART_BYTES)
        return b"lookup" in content or b".tgz\0" in content  # a packed subchart is not searched
    return True
