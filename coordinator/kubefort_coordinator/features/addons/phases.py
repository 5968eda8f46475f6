"""Phases that install and prune the add-ons of the cluster settings."""

from __future__ import annotations

from collections.abc import Collection, Iterable
from dataclasses import dataclass, field
from typing import ClassVar

from kubefort import findings
from kubefort.errors import KubefortError, Unavailable
from kubefort.model.settings.addons import Addon
from kubefort.model.settings.named_addons import RETRY, NamedAddon
from kubefort.model.text import abridged, format_names
from msgspec.structs import replace

from kubefort_coordinator.core.clients.kubernetes import workloads
from kubefort_coordinator.core.clients.kubernetes.client import NotServed, Unexplained
from kubefort_coordinator.core.context import Coordinator
from kubefort_coordinator.core.engine.phase import DONE, Done, Outcome, Phase, Wait
from kubefort_coordinator.core.operations import stored_files
from kubefort_coordinator.features.addons import charts, content, drift, manifests, own_objects, readiness
from kubefort_coordinator.features.addons.memory import CoreObjects, LastCheck
from kubefort_coordinator.features.addons.prune import Pruning, require_network_kept
from kubefort_coordinator.features.addons.records import ADDON_TABLE, ObjectRef

POLL_INTERVAL_S = 1.0
NOT_SERVED_TIMEOUT_S = 30.0
"""How long to wait for a kind, whose CRD may have been created a moment ago."""
UNEXPLAINED_TIMEOUT_S = 2.0
"""If dry runs of an object fail in the same way for this long, although it can be read, the object is the cause."""
PULL_TIMEOUT_S = 60.0
"""How long an add-on by name holds up an operation if its pods cannot start, as without a registry."""
_HINT = "fix the add-on or remove it from cluster.yaml, then run `kfctl apply -f cluster.yaml`"


@dataclass(frozen=True)
class _AddonPhase(Phase):
    """A phase for the add-on named `addon`. Its time limit starts again when the operation is resumed."""

    addon: str = ""
    _since: dict[str, float] = field(default_factory=dict, compare=False)
    deadline: ClassVar[float] = 7500.0  # the add-on's own timeout ends the phase earlier

    def _find(self, coordinator: Coordinator) -> Addon | None:
        """Return None if the add-on was removed while a failed bootstrap waited to be resumed."""
        listed = coordinator.records.require_cluster().cluster.all_addons
        return next((each for each in listed if each.name == self.addon), None)

    def _elapsed(self, coordinator: Coordinator, purpose: str = "") -> float:
        now = coordinator.monotonic()
        return now - self._since.setdefault(purpose, now)


@dataclass(frozen=True)
class InstallAddon(_AddonPhase):
    """Install or change an add-on. If it is installed and has only lost objects, create those and nothing else."""

    name: ClassVar[str] = "install-addon"

    @property
    def title(self) -> str:
        return f"Install add-on {self.addon}"

    async def run(self, coordinator: Coordinator) -> Outcome:
        if (addon := self._find(coordinator)) is None:
            return DONE
        self._elapsed(coordinator)
        try:
            await self._install(coordinator, addon)
        except KubefortError as error:
            message = _describe(coordinator, addon, error)
            if isinstance(error, charts.NotFetched) and content.may_wait(coordinator, addon):
                why = f"{message}; {error.hint}"
                ADDON_TABLE.put(coordinator.records, replace(content.record_of(coordinator, addon), unfetched=why))
                return Done(f"add-on {addon.name} is not installed: {why}\nto install it, run `{RETRY}`")
            limit = NOT_SERVED_TIMEOUT_S if isinstance(error, NotServed) else UNEXPLAINED_TIMEOUT_S
            is_final = isinstance(error, (NotServed, Unexplained)) and self._elapsed(coordinator, message) >= limit
            if isinstance(error, Unavailable) and not is_final and self._elapsed(coordinator) < addon.timeout_seconds:
                return Wait(message, POLL_INTERVAL_S)
            raise KubefortError(f"cannot install the add-on {addon.name}: {message}", error.hint or _HINT) from None
        record = content.record_of(coordinator, addon)
        variables = content.used_variables(coordinator, addon)
        applied = replace(record, applied=content.digest(addon), ready=not addon.wait, variables=variables)
        ADDON_TABLE.put(coordinator.records, applied)
        coordinator.memory(LastCheck).by_addon.pop(addon.name, None)
        return DONE

    async def _install(self, coordinator: Coordinator, addon: Addon) -> None:
        if (missing := await drift.only_missing(coordinator, coordinator.kubernetes(), addon)) is not None:
            await _recreate(coordinator, addon, missing)
            return
        position = coordinator.records.require_cluster().cluster.all_addons.index(addon)
        record = replace(content.record_of(coordinator, addon), applied="", ready=False, position=position)
        ADDON_TABLE.put(coordinator.records, replace(record, timeout_seconds=addon.timeout_seconds, unfetched=""))
        await charts.fetch(coordinator, addon)
        await (charts if addon.chart else manifests).install(coordinator, addon)


@dataclass(frozen=True)
class RepairAddon(_AddonPhase):
    """Recreate an add-on's deleted objects. It runs unattended, so it changes no object and never runs helm.

    A failure is a warning: the health check reports what is still missing.
    """

    name: ClassVar[str] = "repair-addon"

    @property
    def title(self) -> str:
        return f"Recreate the missing objects of add-on {self.addon}"

    async def run(self, coordinator: Coordinator) -> Outcome:
        if (addon := self._find(coordinator)) is None:
            return DONE
        try:
            if not (missing := await drift.repairable(coordinator, coordinator.kubernetes(), addon)):
                return DONE
            await _recreate(coordinator, addon, missing)
        except KubefortError as error:
            coordinator.events.record("", "AddonRepairFailed", f"cannot repair the add-on {self.addon}", warning=True)
            return Done(f"cannot repair the add-on {self.addon}: {_describe(coordinator, addon, error)}")
        coordinator.memory(LastCheck).by_addon.pop(addon.name, None)
        names = format_names(list(map(str, missing)))
        coordinator.events.record("", "AddonRepaired", f"recreated objects of add-on {self.addon}: {names}")
        return DONE


async def _recreate(coordinator: Coordinator, addon: Addon, missing: Collection[ObjectRef]) -> None:
    if addon.chart:
        await charts.recreate(coordinator.kubernetes(), content.record_of(coordinator, addon), missing)
    elif missing:
        await manifests.recreate(coordinator, addon, missing)


def _describe(coordinator: Coordinator, addon: Addon, error: KubefortError) -> str:
    """Return an error that fits into an event. The API server quotes a whole pod template before it names the cause."""
    return abridged(content.without_secrets(coordinator, addon, error.message), 700)


@dataclass(frozen=True)
class WaitForAddon(_AddonPhase):
    """Wait until an add-on's workloads have rolled out. More replicas than the nodes can take are only a warning."""

    name: ClassVar[str] = "wait-for-addon"

    @property
    def title(self) -> str:
        return f"Wait for add-on {self.addon} to be ready"

    async def run(self, coordinator: Coordinator) -> Outcome:
        addon = self._find(coordinator)
        if addon is None or content.record_of(coordinator, addon).ready:
            return DONE
        record = content.record_of(coordinator, addon)
        api = coordinator.kubernetes()
        warnings = []
        if record.unfetched:
            return Done(f"add-on {addon.name} is not installed")
        elapsed = self._elapsed(coordinator)
        why: str | None
        for each in readiness.workloads_of(record, "error"):
            try:
                problem = (await readiness.check(api, each)).problem
                if problem and (problem.reason, problem.severity) == (findings.ADDON_UNSCHEDULABLE.id, "warning"):
                    warnings.append(f"{problem.message} ({problem.detail})")
                    continue
                if problem:
                    why = problem.message + (f" ({problem.detail})" if problem.detail else "")
                    cannot_start = isinstance(addon, NamedAddon) and problem.reason == findings.ADDON_CANNOT_START.id
                    if cannot_start and elapsed >= min(PULL_TIMEOUT_S, addon.timeout_seconds):
                        why = content.without_secrets(coordinator, addon, why)
                        warnings.append(f"{why}; fix the cause, then check with `kfctl status`")
                        continue
                else:
                    live = await api.get(each.kind, each.name, each.namespace, "apps/v1")
                    why = workloads.rollout_status(live) if live else f"{each} does not exist"
            except Unavailable as error:
                why = error.message
            if why and elapsed < addon.timeout_seconds:
                return Wait(f"its workloads: {why}", POLL_INTERVAL_S)
            if why:
                why = content.without_secrets(coordinator, addon, why)
                raise KubefortError(
                    f"the add-on {addon.name} is not ready after {addon.timeout_seconds} s: {why}", _HINT
                )
        ADDON_TABLE.put(coordinator.records, replace(record, ready=True))
        return Done("\n".join(warnings))


@dataclass(frozen=True)
class PruneAddons(Phase):
    """Remove add-ons and old objects. It runs last, when every object that moves has its new owner."""

    removed: tuple[str, ...] = ()
    remove_pod_network: bool = False
    skip_delete_hooks: tuple[str, ...] = ()
    _pruning: Pruning = field(default_factory=Pruning, compare=False)
    name: ClassVar[str] = "prune-addons"
    deadline: ClassVar[float] = 7500.0

    @property
    def title(self) -> str:
        return (
            f"Remove add-on {', '.join(self.removed)}" if self.removed else "Delete objects that no add-on has any more"
        )

    async def run(self, coordinator: Coordinator) -> Outcome:
        wanted = coordinator.records.require_cluster().cluster.all_addons
        if not self.remove_pod_network:
            require_network_kept(coordinator, wanted)
        if what := await self._pruning.step(coordinator, wanted, self.skip_delete_hooks):
            return Wait(what, POLL_INTERVAL_S)
        stored_files.prune(coordinator)
        return Done("\n".join(self._pruning.warnings))


def install_phases(addons: Iterable[Addon]) -> tuple[Phase, ...]:
    """Return the phases that install these add-ons in order."""
    steps = ((InstallAddon(addon=a.name), *([WaitForAddon(addon=a.name)] if a.wait else [])) for a in addons)
    return tuple(phase for step in steps for phase in step)


@dataclass(frozen=True)
class PutBackObjects(Phase):
    """Create those of Kubefort's own objects that were deleted, and change none.

    Without `permissions` it runs unattended, and a failure is a warning: the health check reports what is missing.
    """

    permissions: bool = False
    name: ClassVar[str] = "put-back-objects"

    @property
    def title(self) -> str:
        return "Put back the deleted objects of kube-proxy and CoreDNS" + ", and RBAC rules" * self.permissions

    async def run(self, coordinator: Coordinator) -> Outcome:
        try:
            await own_objects.check(coordinator, coordinator.kubernetes())
            refs = coordinator.memory(CoreObjects).missing if self.permissions else own_objects.repairable(coordinator)
            await own_objects.put_back(coordinator, refs)
        except KubefortError as error:
            if self.permissions:
                raise
            coordinator.events.record(
                "", "AddonRepairFailed", f"cannot put back objects: {error.message}", warning=True
            )
            return Done(f"cannot put back the objects: {error.message}")
        if refs:
            coordinator.events.record("", "AddonRepaired", f"put back {format_names(list(map(str, refs)))}")
        return DONE
