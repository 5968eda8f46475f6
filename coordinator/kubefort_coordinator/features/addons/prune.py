"""Remove the add-ons that are no longer listed, and the objects that a listed one no longer has."""

from __future__ import annotations

import contextlib
from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass, field

from kubefort.errors import KubefortError, Refused
from kubefort.model.settings.addons import Addon
from msgspec.structs import replace

from kubefort_coordinator.core.clients.kubernetes.client import ApiError, KubernetesClient, NotServed
from kubefort_coordinator.core.context import Coordinator
from kubefort_coordinator.features.addons import charts, content, inventory
from kubefort_coordinator.features.addons.helm import HelmFailed
from kubefort_coordinator.features.addons.records import ADDON_TABLE, AddonRecord, ObjectRef

Claims = Mapping[tuple[str, ...], AddonRecord]
"""The listed add-on that has an object, by the object's identity."""


def require_network_kept(coordinator: Coordinator, wanted: Sequence[Addon]) -> None:
    """Raise Refused if pruning would delete the pod network."""
    if coordinator.records.require_cluster().cluster.pod_network == "routed":
        return
    claimed = {ref.identity for each in wanted for ref in content.record_of(coordinator, each).objects}
    for record in ADDON_TABLE.all(coordinator.records):
        for ref in (each for each in (*record.objects, *record.stale) if each.network and each.identity not in claimed):
            raise Refused(
                f"cannot delete {ref} of the add-on {record.name}: it provides the pod network, which all pods need",
                "keep it in cluster.yaml; to delete it anyway, run `kfctl apply` with --remove-pod-network",
            )


@dataclass
class PruneDecision:
    """What pruning does with the objects that an add-on gives up.

    Attributes:
        doomed: The objects to delete.
        kept: The objects that hold data, or are annotated to be kept.
        moved: The objects that live on in another add-on or Helm release.
    """

    doomed: list[ObjectRef] = field(default_factory=list)
    kept: list[ObjectRef] = field(default_factory=list)
    moved: list[ObjectRef] = field(default_factory=list)

    @property
    def heir(self) -> ObjectRef | None:
        """Return an object that a delete hook could harm, because it stays in use. Sharing a namespace is not that."""
        return next((each for each in self.moved if each.kind != "Namespace"), None)


async def judge(
    coordinator: Coordinator, api: KubernetesClient, record: AddonRecord, refs: Sequence[ObjectRef], claims: Claims
) -> PruneDecision:
    """Decide about these objects of an add-on. Changes nothing, so that a plan can use it."""
    verdict = PruneDecision()
    for ref in refs:
        if ref.identity in claims:
            verdict.moved.append(ref)
        elif (live := await inventory.metadata(api, ref)) is None:
            continue
        elif inventory.release_of(live) == record.key and record.release is None:
            continue  # someone else has installed a release with this name
        elif inventory.is_ours(coordinator.records, live):
            (verdict.kept if inventory.holds_data(ref) or inventory.is_kept(live) else verdict.doomed).append(ref)
        elif inventory.release_of(live) not in ("", record.key):
            verdict.moved.append(ref)
    return verdict


@dataclass
class Pruning:
    """The progress of one attempt to prune. `warnings` holds lines for the operator."""

    warnings: dict[str, None] = field(default_factory=dict)
    _since: dict[ObjectRef, float] = field(default_factory=dict)

    async def step(self, coordinator: Coordinator, wanted: Sequence[Addon], skip_hooks: Collection[str]) -> str:
        """Prune in reverse order, as far as possible. Return what to wait for, or "" when nothing is left."""
        api = coordinator.kubernetes()
        listed = [content.record_of(coordinator, each) for each in wanted]
        claims: Claims = {ref.identity: each for each in listed for ref in each.objects}
        for record in (*content.removed(coordinator, wanted), *(each for each in listed[::-1] if each.stale)):
            is_removed = record not in listed
            try:
                if is_removed:
                    ADDON_TABLE.put(coordinator.records, record := await charts.refreshed(api, record))
                refs = (*record.stale, *(record.objects if is_removed else ()))
                verdict = await judge(coordinator, api, record, refs, claims)
                if is_removed:
                    await self._uninstall(coordinator, api, record, verdict, record.name in skip_hooks)
                for ref in (each for each in verdict.moved if each.identity in claims):
                    await _hand_over(api, ref, record, claims[ref.identity])
                for ref in verdict.kept:
                    why = "can hold data" if inventory.holds_data(ref) else f"has the annotation {inventory.POLICY}"
                    command = inventory.kubectl("delete", ref)
                    self.warnings[f"kept {ref}, which {why}; to delete it, run `{command}`"] = None
                for ref in reversed(verdict.doomed):
                    if not await self._delete(coordinator, api, record, ref):
                        return f"{ref} to be deleted"
            except ApiError as error:
                raise KubefortError(f"cannot prune the add-on {record.name}: {error.message}") from error
            if is_removed:
                ADDON_TABLE.delete(coordinator.records, record.key)
            else:
                ADDON_TABLE.put(coordinator.records, replace(record, stale=()))
        return ""

    async def _uninstall(
        self,
        coordinator: Coordinator,
        api: KubernetesClient,
        record: AddonRecord,
        verdict: PruneDecision,
        skip_hooks: bool,
    ) -> None:
        hooks = await charts.delete_hooks(api, record)
        skipped = why_no_hooks(verdict, skip_hooks)
        try:
            await charts.uninstall(coordinator, record, verdict.doomed, hooks=not skipped)
        except HelmFailed as error:
            hint = "fix the cause, then run `kfctl apply -f cluster.yaml`"
            if hooks and not skipped:
                hint += f"; to remove the add-on without its {', '.join(hooks)}, add --skip-delete-hooks {record.name}"
            raise KubefortError(f"cannot remove the add-on {record.name}: {error.message}", hint) from error
        for hook in hooks if skipped else ():
            self.warnings[f"add-on {record.name}: skipped the {hook}, because {skipped}"] = None

    async def _delete(
        self, coordinator: Coordinator, api: KubernetesClient, record: AddonRecord, ref: ObjectRef
    ) -> bool:
        """Delete an object, and return whether it is gone. The next object may be the controller of its finalizers."""
        live = await inventory.metadata(api, ref)
        if live is None or not inventory.is_ours(coordinator.records, live):
            return True
        await api.delete_exactly(ref.kind, ref.name, ref.namespace, ref.api_version, live["uid"])
        now = coordinator.monotonic()
        finalizers = live.get("finalizers")
        if finalizers and now - self._since.setdefault(ref, now) >= record.timeout_seconds:
            raise KubefortError(
                f"cannot prune the add-on {record.name}: after {record.timeout_seconds} s, {ref} still waits for its "
                f"finalizers: {', '.join(finalizers)}",
                f"check their controller; if it is gone, remove them with `{inventory.kubectl('edit', ref)}`; then run "
                "`kfctl apply -f cluster.yaml`",
            )
        return not finalizers


def why_no_hooks(verdict: PruneDecision, skip_hooks: bool) -> str:
    """Return why a release is uninstalled without its hooks, or "" if they run."""
    if verdict.heir:
        return f"{verdict.heir} stays in use"
    return "of --skip-delete-hooks" if skip_hooks else ""


async def _hand_over(api: KubernetesClient, ref: ObjectRef, old: AddonRecord, new: AddonRecord) -> None:
    """Remove what only the old add-on has set from an object that the new one has."""
    if (live := await inventory.metadata(api, ref)) is None:
        return
    if new.namespace and inventory.release_of(live) == old.key:  # a move to the old one has failed, and was undone
        await inventory.mark_release(api, ref, new)
    if not old.namespace and not new.namespace:
        metadata = {"name": ref.name} | ({"namespace": ref.namespace} if ref.namespace else {})
        empty = {"apiVersion": ref.api_version, "kind": ref.kind, "metadata": metadata}
        with contextlib.suppress(ApiError, NotServed):  # the object needs them, or its old API is gone
            await api.apply(empty, inventory.field_manager(old.name))
