"""Phases that install and prune the add-ons of the cluster settings."""

from collections.abc import Collection, Iterable
from dataclasses import dataclass, field
from typing import ClassVar, NamedTuple

from kubefort import findings
from kubefort.errors import KubefortError, Unavailable
from kubefort.model.settings.addons import Addon
from kubefort.model.settings.named_addons import RETRY, NamedAddon
from kubefort.model.text import abridged, format_names
from msgspec.structs import replace

from kubefort_coordinator.core import feature, hooks
from kubefort_coordinator.core.clients.kubernetes.client import KubernetesClient, NotServed, Unexplained
from kubefort_coordinator.core.context import Coordinator
from kubefort_coordinator.core.engine.phase import DONE, Done, Outcome, Phase, Wait
from kubefort_coordinator.lifecycle.addons import charts, content, drift, manifests, own_objects, readiness
from kubefort_coordinator.lifecycle.addons.memory import CoreObjects, LastCheck
from kubefort_coordinator.lifecycle.addons.prune import Pruning, require_network_kept
from kubefort_coordinator.lifecycle.addons.records import ADDON_TABLE, ObjectRef
from kubefort_coordinator.lifecycle.hosts import stored_files
from kubefort_coordinator.lifecycle.workloads import controllers as workloads

POLL_INTERVAL_S = 1.0
NOT_SERVED_TIMEOUT_S = 30.0
"""How long to wait for a kind, whose CRD may have been created a moment ago."""
UNEXPLAINED_TIMEOUT_S = 2.0
"""If dry runs of an object fail in the same way for this long, although it can be read, the object is the cause."""
PULL_TIMEOUT_S = 60.0
"""How long an add-on by name holds up an operation if its pods cannot start, as without a registry."""
_MAX_ERROR_LENGTH = 700
_PHASE_TIMER = "phase"
_HINT = "fix the add-on or remove it from cluster.yaml, then run `kfctl apply -f cluster.yaml`"


@dataclass(frozen=True)
class _AddonPhase(Phase):
    """A phase for the add-on named `addon`. Its time limit starts again when the operation is resumed."""

    addon: str = ""
    _timer_starts: dict[str, float] = field(default_factory=dict, compare=False)
    deadline: ClassVar[float] = 7500.0  # the add-on's own timeout ends the phase earlier

    def _listed_addon(self, coordinator: Coordinator) -> Addon | None:
        """Return the add-on's settings, or None if it was removed while a failed bootstrap waited to be resumed."""
        for addon in coordinator.records.require_cluster().cluster.all_addons:
            if addon.name == self.addon:
                return addon
        return None

    def _start_timer(self, coordinator: Coordinator, timer: str) -> None:
        """Start a timer, unless an earlier call of `run` has started it."""
        self._timer_starts.setdefault(timer, coordinator.monotonic())

    def _elapsed(self, coordinator: Coordinator, timer: str) -> float:
        """Return the seconds since a timer was started."""
        return coordinator.monotonic() - self._timer_starts[timer]


@dataclass(frozen=True)
class InstallAddon(_AddonPhase):
    """Install or change an add-on. If it is installed and has only lost objects, create those and nothing else."""

    name: ClassVar[str] = "install-addon"

    @property
    def title(self) -> str:
        return f"Install add-on {self.addon}"

    async def run(self, coordinator: Coordinator) -> Outcome:
        addon = self._listed_addon(coordinator)
        if addon is None:
            return DONE
        self._start_timer(coordinator, _PHASE_TIMER)
        try:
            await self._install(coordinator, addon)
        except KubefortError as error:
            message = _describe_error(coordinator, addon, error)
            if isinstance(error, charts.NotFetched) and content.download_is_optional(coordinator, addon):
                reason = f"{message}; {error.hint}"
                ADDON_TABLE.put(coordinator.records, replace(content.record_of(coordinator, addon), unfetched=reason))
                return Done(f"add-on {addon.name} is not installed: {reason}\nto install it, run `{RETRY}`")
            if self._should_retry(coordinator, addon, error, message):
                return Wait(message, POLL_INTERVAL_S)
            raise KubefortError(f"cannot install the add-on {addon.name}: {message}", error.hint or _HINT) from None
        record = content.record_of(coordinator, addon)
        variables = content.used_variables(coordinator, addon)
        record = replace(record, applied=content.digest(addon), ready=not addon.wait, variables=variables)
        ADDON_TABLE.put(coordinator.records, record)
        coordinator.memory(LastCheck).by_addon.pop(addon.name, None)
        return DONE

    def _should_retry(self, coordinator: Coordinator, addon: Addon, error: KubefortError, message: str) -> bool:
        """Return whether an error may be temporary, and there is time left to try again."""
        if not isinstance(error, Unavailable):
            return False
        if isinstance(error, (NotServed, Unexplained)):
            # The add-on itself may be the cause, so give up early if the same message keeps coming.
            limit_s = NOT_SERVED_TIMEOUT_S if isinstance(error, NotServed) else UNEXPLAINED_TIMEOUT_S
            error_timer = f"error: {message}"
            self._start_timer(coordinator, error_timer)
            if self._elapsed(coordinator, error_timer) >= limit_s:
                return False
        return self._elapsed(coordinator, _PHASE_TIMER) < addon.timeout_seconds

    async def _install(self, coordinator: Coordinator, addon: Addon) -> None:
        missing = await drift.only_missing(coordinator, coordinator.kubernetes(), addon)
        if missing is not None:
            # The add-on is installed as listed, and at most lacks some objects.
            await _recreate(coordinator, addon, missing)
            return
        position = coordinator.records.require_cluster().cluster.all_addons.index(addon)
        unfinished_record = replace(
            content.record_of(coordinator, addon),
            applied="",
            ready=False,
            unfetched="",
            position=position,
            timeout_seconds=addon.timeout_seconds,
        )
        ADDON_TABLE.put(coordinator.records, unfinished_record)
        await charts.fetch(coordinator, addon)
        if addon.chart:
            await charts.install(coordinator, addon)
        else:
            await manifests.install(coordinator, addon)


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
        addon = self._listed_addon(coordinator)
        if addon is None:
            return DONE
        try:
            missing = await drift.repairable(coordinator, coordinator.kubernetes(), addon)
            if not missing:
                return DONE
            await _recreate(coordinator, addon, missing)
        except KubefortError as error:
            coordinator.events.record("", "AddonRepairFailed", f"cannot repair the add-on {self.addon}", warning=True)
            return Done(f"cannot repair the add-on {self.addon}: {_describe_error(coordinator, addon, error)}")
        coordinator.memory(LastCheck).by_addon.pop(addon.name, None)
        names = format_names([str(ref) for ref in missing])
        coordinator.events.record("", "AddonRepaired", f"recreated objects of add-on {self.addon}: {names}")
        _announce_restored(coordinator, missing)
        return DONE


def _announce_restored(coordinator: Coordinator, refs: Iterable[ObjectRef]) -> None:
    for ref in refs:
        feature.notice(coordinator, hooks.ObjectRestored(ref.api_version, ref.kind, ref.name, ref.namespace))


async def _recreate(coordinator: Coordinator, addon: Addon, missing: Collection[ObjectRef]) -> None:
    if addon.chart:
        await charts.recreate(coordinator.kubernetes(), content.record_of(coordinator, addon), missing)
    elif missing:
        await manifests.recreate(coordinator, addon, missing)


def _describe_error(coordinator: Coordinator, addon: Addon, error: KubefortError) -> str:
    """Return an error's message without secrets, and short enough for an event."""
    # The API server can quote a whole pod template before it names the cause.
    return abridged(content.without_secrets(coordinator, addon, error.message), _MAX_ERROR_LENGTH)


@dataclass(frozen=True)
class WaitForAddon(_AddonPhase):
    """Wait until an add-on's workloads have rolled out. More replicas than the nodes can take are only a warning."""

    name: ClassVar[str] = "wait-for-addon"

    @property
    def title(self) -> str:
        return f"Wait for add-on {self.addon} to be ready"

    async def run(self, coordinator: Coordinator) -> Outcome:
        addon = self._listed_addon(coordinator)
        if addon is None:
            return DONE
        record = content.record_of(coordinator, addon)
        if record.ready:
            return DONE
        api = coordinator.kubernetes()
        if record.unfetched:  # its download failed, and was optional
            return Done(f"add-on {addon.name} is not installed")

        self._start_timer(coordinator, _PHASE_TIMER)
        elapsed_s = self._elapsed(coordinator, _PHASE_TIMER)
        warnings: list[str] = []
        for workload in readiness.workloads_of(record, if_missing="error"):
            try:
                progress = await _check_rollout(coordinator, api, addon, workload, elapsed_s)
            except Unavailable as error:
                progress = _WorkloadProgress(blocker=error.message)
            if progress.warning:
                warnings.append(progress.warning)
            if not progress.blocker:
                continue
            if elapsed_s < addon.timeout_seconds:
                return Wait(f"its workloads: {progress.blocker}", POLL_INTERVAL_S)
            reason = content.without_secrets(coordinator, addon, progress.blocker)
            raise KubefortError(
                f"the add-on {addon.name} is not ready after {addon.timeout_seconds} s: {reason}", _HINT
            )
        ADDON_TABLE.put(coordinator.records, replace(record, ready=True))
        return Done("\n".join(warnings))


class _WorkloadProgress(NamedTuple):
    """`blocker` is a reason to keep waiting for a workload, and `warning` a problem that is not worth waiting for."""

    blocker: str | None = None
    warning: str | None = None


async def _check_rollout(
    coordinator: Coordinator, api: KubernetesClient, addon: Addon, workload: readiness.AddonWorkload, elapsed_s: float
) -> _WorkloadProgress:
    """Return whether to keep waiting for a workload, `elapsed_s` after the wait began. Raises the client's errors."""
    problem = (await readiness.check(api, workload)).problem
    if problem is None:
        # Enough pods are ready, but they may still be those of the old revision.
        live = await api.get(workload.kind, workload.name, workload.namespace, "apps/v1")
        if not live:
            return _WorkloadProgress(blocker=f"{workload} does not exist")
        return _WorkloadProgress(blocker=workloads.rollout_status(live))

    # Some pods are ready, and the nodes cannot take the others.
    if problem.reason == findings.ADDON_UNSCHEDULABLE.id and problem.severity == "warning":
        return _WorkloadProgress(warning=f"{problem.message} ({problem.detail})")

    description = problem.message
    if problem.detail:
        description += f" ({problem.detail})"
    # An add-on that is listed only by name must not hold up the operation for long, as when no registry is reachable.
    named_addon_cannot_start = isinstance(addon, NamedAddon) and problem.reason == findings.ADDON_CANNOT_START.id
    if named_addon_cannot_start and elapsed_s >= min(PULL_TIMEOUT_S, addon.timeout_seconds):
        description = content.without_secrets(coordinator, addon, description)
        return _WorkloadProgress(warning=f"{description}; fix the cause, then check with `kfctl status`")
    return _WorkloadProgress(blocker=description)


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
        if self.removed:
            return f"Remove add-on {', '.join(self.removed)}"
        return "Delete objects that no add-on has any more"

    async def run(self, coordinator: Coordinator) -> Outcome:
        wanted = coordinator.records.require_cluster().cluster.all_addons
        if not self.remove_pod_network:
            require_network_kept(coordinator, wanted)
        if waiting_for := await self._pruning.step(coordinator, wanted, self.skip_delete_hooks):
            return Wait(waiting_for, POLL_INTERVAL_S)
        stored_files.prune(coordinator)
        return Done("\n".join(self._pruning.warnings))


def install_phases(addons: Iterable[Addon]) -> tuple[Phase, ...]:
    """Return the phases that install these add-ons in order."""
    phases: list[Phase] = []
    for addon in addons:
        phases.append(InstallAddon(addon=addon.name))
        if addon.wait:
            phases.append(WaitForAddon(addon=addon.name))
    return tuple(phases)


@dataclass(frozen=True)
class PutBackObjects(Phase):
    """Create those of Kubefort's own objects that were deleted, and change none.

    Without `permissions` it runs unattended, and a failure is a warning: the health check reports what is missing.
    """

    permissions: bool = False
    name: ClassVar[str] = "put-back-objects"

    @property
    def title(self) -> str:
        title = "Put back the deleted objects of kube-proxy and CoreDNS"
        if self.permissions:
            title += ", and RBAC rules"
        return title

    async def run(self, coordinator: Coordinator) -> Outcome:
        is_requested_by_operator = self.permissions  # an unattended repair never grants permissions
        refs: Collection[ObjectRef]
        try:
            await own_objects.check(coordinator, coordinator.kubernetes())  # updates CoreObjects.missing
            if is_requested_by_operator:
                refs = coordinator.memory(CoreObjects).missing
            else:
                refs = own_objects.repairable(coordinator)
            await own_objects.put_back(coordinator, refs)
        except KubefortError as error:
            if is_requested_by_operator:
                raise  # the operator is waiting for the result
            coordinator.events.record(
                "", "AddonRepairFailed", f"cannot put back objects: {error.message}", warning=True
            )
            return Done(f"cannot put back the objects: {error.message}")
        if refs:
            names = format_names([str(ref) for ref in refs])
            coordinator.events.record("", "AddonRepaired", f"put back {names}")
            _announce_restored(coordinator, refs)
        return DONE
