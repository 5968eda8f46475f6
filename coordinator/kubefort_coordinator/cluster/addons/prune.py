"""Remove the add-ons that are no longer listed, and the objects that a listed one no longer has."""

from __future__ import annotations

import contextlib
from collections.abc import Sequence
from dataclasses import dataclass, field

from kubefort.errors import KubefortError, Refused
from kubefort.model.addons import Addon
from msgspec.structs import replace

from kubefort_coordinator.clients.helm import HelmFailed
from kubefort_coordinator.clients.kubernetes.client import ApiError, KubernetesClient
from kubefort_coordinator.cluster.addons import charts, content, inventory
from kubefort_coordinator.context import Coordinator
from kubefort_coordinator.state.records.addons import AddonRecord, ObjectRef

FINALIZER_TIMEOUT_S = 60.0
"""How long an object's finalizers may take, before the next object, which may be their controller, is deleted."""


def require_network_kept(coordinator: Coordinator, wanted: Sequence[Addon]) -> None:
    """Raise Refused if pruning would delete the pod network."""
    if coordinator.records.require_cluster().cluster.pod_network == "routed":
        return
    claimed = {ref.identity for each in wanted for ref in content.record_of(coordinator, each).objects}
    for record in coordinator.records.addons():
        for ref in (each for each in (*record.objects, *record.stale) if each.network and each.identity not in claimed):
            raise Refused(
                f"cannot delete {ref} of the add-on {record.name}: it provides the pod network, which all pods need",
                "keep it in cluster.yaml; to delete it anyway, run `kfctl apply` with --remove-pod-network",
            )


@dataclass
class Pruning:
    """The progress of one attempt to prune. `warnings` holds lines for the operator."""

    warnings: dict[str, None] = field(default_factory=dict)
    _since: dict[ObjectRef, float] = field(default_factory=dict)

    async def step(self, coordinator: Coordinator, wanted: Sequence[Addon]) -> str:
        """Prune in reverse order, as far as possible. Return what to wait for, or "" when nothing is left."""
        api, listed = coordinator.kubernetes(), [content.record_of(coordinator, each) for each in wanted]
        claimed = {ref.identity: each for each in listed for ref in each.objects}
        for record in (*content.removed(coordinator, wanted), *(each for each in listed[::-1] if each.stale)):
            is_removed = record not in listed
            try:
                record = await charts.refresh(coordinator, record) if is_removed else record
                doomed = []
                for ref in (*record.stale, *(record.objects if is_removed else ())):
                    if owner := claimed.get(ref.identity):
                        await _hand_over(api, ref, record, owner)
                    elif await self._is_doomed(coordinator, api, ref):
                        doomed.append(ref)
                if is_removed and (warning := await charts.uninstall(coordinator, record, doomed)):
                    self.warnings[warning] = None
                for ref in reversed(doomed):
                    if not await self._delete(coordinator, api, ref):
                        return f"{ref} to be deleted"
            except (ApiError, HelmFailed) as error:
                raise KubefortError(f"cannot prune the add-on {record.name}: {error.message}") from error
            if is_removed:
                coordinator.records.delete_addon(record.key)
            else:
                coordinator.records.put_addon(replace(record, stale=()))
        return ""

    async def _is_doomed(self, coordinator: Coordinator, api: KubernetesClient, ref: ObjectRef) -> bool:
        live = await inventory.metadata(api, ref)
        if live is None or not inventory.is_ours(coordinator.records, live):
            return False
        if inventory.holds_data(ref):
            command = f"kubectl {f'-n {ref.namespace} ' if ref.namespace else ''}delete {ref.kind.lower()} {ref.name}"
            self.warnings[f"kept {ref}, which can hold data; to delete it, run `{command}`"] = None
        return not inventory.holds_data(ref)

    async def _delete(self, coordinator: Coordinator, api: KubernetesClient, ref: ObjectRef) -> bool:
        """Delete an object, and return whether to continue with the next one."""
        if (live := await inventory.metadata(api, ref)) and inventory.is_ours(coordinator.records, live):
            await api.delete_exactly(ref.kind, ref.name, ref.namespace, ref.api_version, live["uid"])
            if live.get("finalizers"):
                now = coordinator.monotonic()
                if now - self._since.setdefault(ref, now) < FINALIZER_TIMEOUT_S:
                    return False
                self.warnings[f"{ref} still waits for its finalizers: {', '.join(live['finalizers'])}"] = None
        return True


async def _hand_over(api: KubernetesClient, ref: ObjectRef, old: AddonRecord, new: AddonRecord) -> None:
    """Remove the fields that only the old manifests set from an object that other manifests have taken over."""
    if not old.namespace and not new.namespace and await inventory.metadata(api, ref):
        metadata = {"name": ref.name} | ({"namespace": ref.namespace} if ref.namespace else {})
        empty = {"apiVersion": ref.api_version, "kind": ref.kind, "metadata": metadata}
        with contextlib.suppress(ApiError):  # the object needs them
            await api.apply(empty, inventory.field_manager(old.name))
