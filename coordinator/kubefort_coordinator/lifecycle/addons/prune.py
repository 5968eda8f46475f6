"""Remove the add-ons that are no longer listed, and the objects that a listed one no longer has."""

import contextlib
from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass, field

from kubefort.errors import KubefortError, Refused
from kubefort.model.settings.addons import Addon
from msgspec.structs import replace

from kubefort_coordinator.core.clients.kubernetes.client import ApiError, KubernetesClient, NotServed
from kubefort_coordinator.core.context import Coordinator
from kubefort_coordinator.lifecycle.addons import charts, content, inventory
from kubefort_coordinator.lifecycle.addons.helm import HelmFailed
from kubefort_coordinator.lifecycle.addons.records import ADDON_TABLE, AddonRecord, ObjectIdentity, ObjectRef

Claims = Mapping[ObjectIdentity, AddonRecord]
"""The listed add-on that has an object, by the object's identity."""


def require_network_kept(coordinator: Coordinator, wanted: Sequence[Addon]) -> None:
    """Raise Refused if pruning would delete the pod network."""
    if coordinator.records.require_cluster().cluster.pod_network == "routed":
        return
    claims = _claims_of([content.record_of(coordinator, addon) for addon in wanted])
    for record in ADDON_TABLE.all(coordinator.records):
        for ref in (*record.objects, *record.stale):
            if ref.network and ref.identity not in claims:
                raise Refused(
                    f"cannot delete {ref} of the add-on {record.name}: "
                    "it provides the pod network, which all pods need",
                    "keep it in cluster.yaml; to delete it anyway, run `kfctl apply` with --remove-pod-network",
                )


def _claims_of(records: Sequence[AddonRecord]) -> Claims:
    claims: dict[ObjectIdentity, AddonRecord] = {}
    for record in records:
        for ref in record.objects:
            claims[ref.identity] = record
    return claims


@dataclass
class PruneDecision:
    """What pruning does with the objects that an add-on gives up.

    Attributes:
        to_delete: The objects to delete.
        kept: The objects that hold data, or are annotated to be kept.
        moved: The objects that live on in another add-on or Helm release.
    """

    to_delete: list[ObjectRef] = field(default_factory=list)
    kept: list[ObjectRef] = field(default_factory=list)
    moved: list[ObjectRef] = field(default_factory=list)

    @property
    def still_in_use(self) -> ObjectRef | None:
        """Return a moved object that a delete hook could harm, or None. A shared Namespace does not count."""
        for ref in self.moved:
            if ref.kind != "Namespace":
                return ref
        return None


async def decide(
    coordinator: Coordinator, api: KubernetesClient, record: AddonRecord, refs: Sequence[ObjectRef], claims: Claims
) -> PruneDecision:
    """Decide what pruning does with these objects of an add-on. Changes nothing, so that a plan can use it.

    An object has moved if a listed add-on has it now (it is in `claims`), or if another Helm release has taken it
    over. An object that is gone, or that no add-on created, is in none of the decision's lists unless it has
    moved.
    """
    decision = PruneDecision()
    for ref in refs:
        if ref.identity in claims:
            decision.moved.append(ref)
            continue
        live = await inventory.metadata(api, ref)
        if live is None:
            continue
        release_key = inventory.release_of(live)
        is_in_foreign_release_of_same_name = release_key == record.key and record.release is None
        if is_in_foreign_release_of_same_name:
            continue  # the add-on has installed no release, so someone else has
        if inventory.is_ours(coordinator.records, live):
            if inventory.holds_data(ref) or inventory.is_kept(live):
                decision.kept.append(ref)
            else:
                decision.to_delete.append(ref)
        elif release_key is not None and release_key != record.key:  # another release has taken it over
            decision.moved.append(ref)
    return decision


@dataclass
class Pruning:
    """The progress of one attempt to prune. `warnings` holds lines for the operator."""

    warnings: list[str] = field(default_factory=list)
    _waiting_since: dict[ObjectRef, float] = field(default_factory=dict)

    async def step(self, coordinator: Coordinator, wanted: Sequence[Addon], skip_hooks: Collection[str]) -> str | None:
        """Prune in reverse order, as far as possible. Return what to wait for, or None when nothing is left.

        `skip_hooks` names the add-ons whose delete hooks must not run.
        """
        api = coordinator.kubernetes()
        listed = [content.record_of(coordinator, addon) for addon in wanted]
        claims = _claims_of(listed)
        with_stale_objects = [record for record in reversed(listed) if record.stale]
        for record in content.removed(coordinator, wanted) + with_stale_objects:
            is_removed = record not in listed
            try:
                if is_removed:
                    undeleted = await self._remove_addon(
                        coordinator, api, record, claims, skip_hooks=record.name in skip_hooks
                    )
                else:
                    decision = await decide(coordinator, api, record, record.stale, claims)
                    undeleted = await self._carry_out(coordinator, api, record, decision, claims)
            except ApiError as error:
                raise KubefortError(f"cannot prune the add-on {record.name}: {error.message}") from error
            if undeleted is not None:
                return f"{undeleted} to be deleted"
            if is_removed:
                ADDON_TABLE.delete(coordinator.records, record.key)
            else:
                ADDON_TABLE.put(coordinator.records, replace(record, stale=()))
        return None

    async def _remove_addon(
        self, coordinator: Coordinator, api: KubernetesClient, record: AddonRecord, claims: Claims, *, skip_hooks: bool
    ) -> ObjectRef | None:
        """Uninstall an add-on and prune all its objects. Return an object that is not gone yet, or None."""
        record = await charts.refreshed(api, record)
        ADDON_TABLE.put(coordinator.records, record)
        decision = await decide(coordinator, api, record, (*record.stale, *record.objects), claims)
        await self._uninstall(coordinator, api, record, decision, skip_hooks=skip_hooks)
        return await self._carry_out(coordinator, api, record, decision, claims)

    async def _carry_out(
        self,
        coordinator: Coordinator,
        api: KubernetesClient,
        record: AddonRecord,
        decision: PruneDecision,
        claims: Claims,
    ) -> ObjectRef | None:
        """Hand over, keep and delete objects as decided. Stop at an object that is not gone yet, and return it."""
        for ref in decision.moved:
            if ref.identity in claims:
                await _hand_over(api, ref, old=record, new=claims[ref.identity])
        for ref in decision.kept:
            reason = "can hold data" if inventory.holds_data(ref) else f"has the annotation {inventory.POLICY}"
            command = inventory.kubectl("delete", ref)
            self._warn_once(f"kept {ref}, which {reason}; to delete it, run `{command}`")
        for ref in reversed(decision.to_delete):
            # The next object may be the controller that has to remove this one's finalizers.
            is_gone = await self._delete(coordinator, api, record, ref)
            if not is_gone:
                return ref
        return None

    def _warn_once(self, warning: str) -> None:
        if warning not in self.warnings:
            self.warnings.append(warning)

    async def _uninstall(
        self,
        coordinator: Coordinator,
        api: KubernetesClient,
        record: AddonRecord,
        decision: PruneDecision,
        *,
        skip_hooks: bool,
    ) -> None:
        """Uninstall the add-on's Helm release, if it has one, and warn about each delete hook that is skipped."""
        hooks = await charts.delete_hooks(api, record)
        skip_reason = reason_to_skip_hooks(decision, skip_requested=skip_hooks)
        runs_hooks = skip_reason is None
        try:
            await charts.uninstall(coordinator, record, decision.to_delete, hooks=runs_hooks)
        except HelmFailed as error:
            hint = "fix the cause, then run `kfctl apply -f cluster.yaml`"
            if hooks and runs_hooks:
                hint += f"; to remove the add-on without its {', '.join(hooks)}, add --skip-delete-hooks {record.name}"
            raise KubefortError(f"cannot remove the add-on {record.name}: {error.message}", hint) from error
        if not runs_hooks:
            for hook in hooks:
                self._warn_once(f"add-on {record.name}: skipped the {hook}, because {skip_reason}")

    async def _delete(
        self, coordinator: Coordinator, api: KubernetesClient, record: AddonRecord, ref: ObjectRef
    ) -> bool:
        """Delete an object, and return whether it is gone. Raises KubefortError if its finalizers take too long."""
        live = await inventory.metadata(api, ref)
        if live is None or not inventory.is_ours(coordinator.records, live):
            return True
        await api.delete_exactly(ref.kind, ref.name, ref.namespace, ref.api_version, live["uid"])
        now = coordinator.monotonic()
        finalizers = live.get("finalizers")
        if not finalizers:
            return True
        waiting_since = self._waiting_since.setdefault(ref, now)
        if now - waiting_since >= record.timeout_seconds:
            raise KubefortError(
                f"cannot prune the add-on {record.name}: after {record.timeout_seconds} s, {ref} still waits for its "
                f"finalizers: {', '.join(finalizers)}",
                f"check their controller; if it is gone, remove them with `{inventory.kubectl('edit', ref)}`; then run "
                "`kfctl apply -f cluster.yaml`",
            )
        return False


def reason_to_skip_hooks(decision: PruneDecision, *, skip_requested: bool) -> str | None:
    """Return why a release is uninstalled without its hooks, as words to follow "because", or None if they run."""
    if decision.still_in_use:
        return f"{decision.still_in_use} stays in use"
    if skip_requested:
        return "of --skip-delete-hooks"
    return None


async def _hand_over(api: KubernetesClient, ref: ObjectRef, *, old: AddonRecord, new: AddonRecord) -> None:
    """Remove what only the old add-on has set from an object that now belongs to the new one."""
    live = await inventory.metadata(api, ref)
    if live is None:
        return
    # Only the record of a chart has a namespace.
    old_is_chart = bool(old.namespace)
    new_is_chart = bool(new.namespace)
    if new_is_chart and inventory.release_of(live) == old.key:
        # The object was to move to the old add-on. That failed, and the change of cluster.yaml was undone.
        await inventory.mark_release(api, ref, new)
    if not old_is_chart and not new_is_chart:
        # Applying an empty object removes the fields that only the old field manager owns.
        metadata = {"name": ref.name}
        if ref.namespace:
            metadata["namespace"] = ref.namespace
        empty_object = {"apiVersion": ref.api_version, "kind": ref.kind, "metadata": metadata}
        # This fails if the object needs those fields, or if its old API version is gone.
        with contextlib.suppress(ApiError, NotServed):
            await api.apply(empty_object, inventory.field_manager(old.name))
