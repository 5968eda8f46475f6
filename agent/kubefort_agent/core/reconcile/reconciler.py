"""The reconcile loop: take a spec, make the host match it, report the status. Level-triggered: it needs no history.

One attempt to make the host match its spec is a *pass*. `Reconciler.run` decides when a pass runs, `cycle` runs
one and reports its outcome, and `_run_pass` chooses its work by the spec's stage.
"""

import asyncio
import contextlib
import time
import traceback
from collections.abc import Awaitable, Callable, Collection, Iterable, Iterator, Sequence
from dataclasses import dataclass
from typing import NamedTuple, Protocol

from kubefort.errors import KubefortError
from kubefort.model.hosts.reasons import (
    CHANGE_APPLIED,
    DATA_MISSING,
    DRIFT_REPAIRED,
    RECONCILE_FAILED,
    RESTORED_AT_START,
)
from kubefort.model.hosts.spec import NodeSpec
from kubefort.model.hosts.status import Check, Pending
from kubefort.system import log
from kubefort.system.retry import backoff, within

from kubefort_agent.core.components.component import Context
from kubefort_agent.core.components.network import routes
from kubefort_agent.core.components.probes import Probe
from kubefort_agent.core.reconcile.converge import (
    CLUSTER,
    WHOLE_HOST,
    BeforeApply,
    Outcome,
    Progress,
    converge,
    describe_error,
    is_timeout,
    observe,
    record_undo_steps,
    remove_all,
    remove_unwanted,
)
from kubefort_agent.core.reconcile.drift_watch import DriftWatcher
from kubefort_agent.core.reconcile.ledger import Ledger
from kubefort_agent.core.reconcile.missing_data import DataGate
from kubefort_agent.core.reconcile.report import StatusReporter, is_paused
from kubefort_agent.core.reconcile.route_follower import RouteFollower
from kubefort_agent.core.reconcile.spec_file import SpecFile
from kubefort_agent.core.resources import cleanup
from kubefort_agent.core.resources.base import Resource
from kubefort_agent.core.resources.coordinator import keep_replica
from kubefort_agent.core.resources.route import PodRoutes
from kubefort_agent.core.resources.undo_files import UndoStep
from kubefort_agent.system import Host, facts, memory
from kubefort_agent.system.facts import HostFacts
from kubefort_agent.system.fingerprint import fingerprint

TICK = 15.0
"""Seconds between checks for drift that causes no notification, such as a changed kernel parameter."""
FIRST_RETRY_S = 0.5
MAX_RETRY_S = 7.0
"""The delay between a failed pass and the next one grows from FIRST_RETRY_S to this."""

_log = log.get("reconcile")


class UrgentSpecFollower(Protocol):
    """Applies the urgent part of a newer spec during a pass. `acted` is set once it has."""

    acted: bool

    def current(self, resources: Iterable[Resource]) -> Iterator[Resource]:
        """Yield the resources of the pass that are not outdated when it gets to them."""


@dataclass(frozen=True)
class Desired:
    """What the core and the features want of a host.

    Attributes:
        resources: Derives all resources, in dependency order.
        probes: Derives the health probes of the components.
        virtual_ip: Derives the resources that no other failure may hold back. They need no facts about the host.
        follower: Returns the context manager that runs around the pass over a spec.
        before_apply: The features' hooks that run before a resource is applied.
        undo_steps: The classes of the undo steps that the features' resources put into the ledger.
        release: Makes the host independent of the agent, for a hand-back. Safe to interrupt and repeat.
    """

    resources: Callable[[NodeSpec, HostFacts], tuple[Resource, ...]]
    probes: Callable[[NodeSpec], Sequence[Probe]]
    virtual_ip: Callable[[Context], Iterable[Resource]]
    follower: Callable[[Host, SpecFile, Ledger, NodeSpec], contextlib.AbstractAsyncContextManager[UrgentSpecFollower]]
    before_apply: tuple[BeforeApply, ...]
    undo_steps: tuple[type[UndoStep], ...]
    release: Callable[[Host, NodeSpec], Awaitable[None]]


Preflight = Callable[[Host, NodeSpec], Awaitable[tuple[Check, ...]]]


class _InSync(NamedTuple):
    """A resource as it was when the host last matched it, and the monotonic time of its next check."""

    resource: Resource
    next_check_at: float


class _UnreportedChange(NamedTuple):
    """The event for an applied resource. `drifted_at` is the Unix time of the drift, or None if none was seen."""

    diff: tuple[str, ...]
    reason: str
    drifted_at: float | None


class _PreflightRun(NamedTuple):
    generation: int
    checks: tuple[Check, ...]


class _DerivedResources(NamedTuple):
    spec: NodeSpec
    resources: tuple[Resource, ...]


class Reconciler:
    """Makes all changes to the host. It receives specs through `accept` and publishes results to `report`."""

    def __init__(
        self,
        host: Host,
        specs: SpecFile,
        ledger: Ledger,
        *,
        desired: Desired,
        preflight: Preflight,
        report: StatusReporter,
        after_pass: Callable[[NodeSpec, Outcome], Awaitable[None]],
    ) -> None:
        self._host = host
        self._specs = specs
        self._ledger = ledger
        self._desired = desired
        self._preflight = preflight
        self.report = report
        self._after_pass = after_pass

        self._wake = asyncio.Event()
        self._drift = DriftWatcher(host.root, self._wake.set)
        self._data_gate = DataGate(host, report)
        self.routes = RouteFollower(host, specs, ledger, self._recheck_routes)

        # What earlier passes found, by resource key.
        self._in_sync: dict[str, _InSync] = {}
        self._fingerprints_in_sync: dict[str, object] = {}
        self._unreported: dict[str, _UnreportedChange] = {}

        self._last_preflight: _PreflightRun | None = None
        self._derived: _DerivedResources | None = None
        self._last_pass_was_idle = False
        self._routes_due = False

    def accept(self, spec: NodeSpec, host_name: str) -> None:
        """Store a spec durably and trigger a pass. Raises Refused if the spec is outdated or for another host."""
        stored_spec = self._specs.spec
        if stored_spec is not None and spec.term > stored_spec.term:
            copy = keep_replica(self._host, stored_spec.term)
            if copy:
                self.report.event("CoordinatorStateKept", f"copied this host's previous coordinator state to {copy}")
        is_new = self._specs.accept(spec, host_name, bare=len(self._ledger) == 0)
        if is_new:
            _log.info("spec accepted", generation=spec.generation, stage=spec.stage)
            self._wake.set()

    def _recheck_routes(self) -> None:
        self._routes_due = True
        self._wake.set()

    async def run(self) -> None:
        """Run a pass every TICK seconds: sooner after an error or drift, at once for a new spec.

        Return if the disk with the agent's own state goes away, so that the agent waits in its unit and writes nothing.
        """
        retry_delays = backoff(FIRST_RETRY_S, MAX_RETRY_S)
        previous_spec = self._specs.spec
        self._drift.listen()
        try:
            while True:
                is_new_spec = self._specs.spec is not previous_spec
                previous_spec = self._specs.spec
                self._wake.clear()
                in_sync = await self.cycle()
                if self._data_gate.lacks_own_state:
                    return
                if in_sync or is_new_spec:
                    retry_delays = backoff(FIRST_RETRY_S, MAX_RETRY_S)
                delay = TICK if in_sync else next(retry_delays)
                with contextlib.suppress(TimeoutError):
                    await within(delay, self._wake.wait())
        finally:
            self._drift.close()

    async def cycle(self) -> bool:
        """Run one pass over the current spec, report its outcome, and return whether the host matches the spec."""
        spec = self._specs.spec
        if spec is None:
            return True
        self._host.clear_caches()
        if self._routes_due:
            self._make_routes_due()
        self.report.begin(spec)

        outcome = await self._run_pass_catching_errors(spec)

        if not outcome.in_sync and not is_paused(spec):
            self._derived = None  # the cause may be that the host's facts have changed, so derive the resources again
        self._drift.end([change.key for change in outcome.applied], in_sync=outcome.in_sync)
        self._release_memory_if_idle(outcome)
        await self._after_pass(spec, outcome)
        self._report_outcome(spec, outcome)
        return outcome.in_sync

    def _make_routes_due(self) -> None:
        """Forget that the pod routes were in sync, so that the pass compares them."""
        self._in_sync = {key: last for key, last in self._in_sync.items() if not isinstance(last.resource, PodRoutes)}
        self._routes_due = False

    def _report_outcome(self, spec: NodeSpec, outcome: Outcome) -> None:
        """Put the outcome of a pass into the status, unless it is outdated or shows only that the host is busy.

        A host that was in sync keeps that status if the pass found no difference, all of its errors were timeouts, and
        the host is overloaded. That excuse lasts for a grace period, after which the failure is reported.
        """
        only_checks_timed_out = outcome.timed_out and not outcome.pending
        may_be_excused = only_checks_timed_out and self.report.converged
        # Every outcome goes to the grace period, because a successful pass resets it and a real failure ends it.
        is_excused = self.report.grace.is_unknown(RECONCILE_FAILED, ok=outcome.in_sync, timed_out=may_be_excused)
        if not self._specs.is_current(spec):  # a newer spec arrived during the pass, and the next pass reports on it
            return
        if is_excused:
            return
        preflight_checks = self._last_preflight.checks if self._last_preflight else None
        self.report.record_outcome(spec, outcome, preflight_checks)

    def _release_memory_if_idle(self, outcome: Outcome) -> None:
        """Release free memory at the first idle pass after a busy one."""
        is_idle = outcome.in_sync and not outcome.applied and not outcome.removed
        if is_idle and not self._last_pass_was_idle:
            memory.release_free_memory()
        self._last_pass_was_idle = is_idle

    async def _run_pass_catching_errors(self, spec: NodeSpec) -> Outcome:
        try:
            return await self._run_pass(spec)
        except (KubefortError, OSError) as error:
            return Outcome(error=_host_error(describe_error(error)), timed_out=is_timeout(error))
        except Exception as error:  # noqa: BLE001 - reporting a bug is better than a crash loop
            _log.error("internal error in kubefort-agent", trace=traceback.format_exc())
            return Outcome(error=_host_error(describe_error(error)))

    async def _run_pass(self, spec: NodeSpec) -> Outcome:
        """Do what the spec asks for: release, observe, reset, run preflight, or apply. A missing disk delays that."""
        disk_problem = await self._data_gate.blocker(spec)

        # A released host is paused too, so that nothing else changes it.
        if spec.is_released and spec.stage != "absent":
            if disk_problem is not None:
                return Outcome(error=disk_problem)
            return await self._release(spec)

        if is_paused(spec):
            if disk_problem is not None:
                return Outcome(error=disk_problem)
            return await observe(self._host, await self._derive_resources(spec), self._ledger)

        if spec.stage == "absent":
            # A reset spares the directories of missing disks. It waits only if it is unknown which ones are missing.
            if disk_problem is not None and disk_problem.reason != DATA_MISSING:
                return Outcome(error=disk_problem)
            return await self._reset(spec)

        if spec.stage == "enrolled":
            await self._run_preflight_if_due(spec)
            return Outcome()

        self._last_preflight = None
        if disk_problem is None:
            return await self._apply_spec(spec)
        if not self._data_gate.lacks_own_state:
            await self._apply_network_only(spec)
        return Outcome(error=disk_problem)

    async def _apply_spec(self, spec: NodeSpec) -> Outcome:
        """Remove what the spec does not want, apply its resources, and then remove what had to wait for them."""
        vip_keys = self._virtual_ip_resources(spec).keys()
        resources = await self._prepare_resources(spec)
        wanted_keys = {CLUSTER} | {resource.key for resource in resources}

        # A replaced resource stays for now: `converge` removes it just before it applies the replacement.
        replaced_keys = {key for resource in resources for key in resource.replaces}
        removed_keys, removal_error = await self._remove_all_except(wanted_keys | replaced_keys, late=False)

        # If the host has matched this very spec before, any difference is drift.
        is_repair = self._specs.was_reached(spec)
        untouched_keys = self._untouched_expiring_keys(resources)
        # New background resources wait for a second pass, so that the host can report first that it has converged.
        background_keys = {resource.key for resource in resources if resource.background}
        postponed_keys = set() if is_repair else background_keys - self._in_sync.keys()

        # The follower may apply parts of a newer spec that arrives while this pass runs.
        async with self._desired.follower(self._host, self._specs, self._ledger, spec) as follower:
            outcome = await converge(
                self._host,
                follower.current(resource for resource in resources if resource.key not in postponed_keys),
                self._ledger,
                self._progress_except(background_keys),
                is_due=self._is_due,
                repair=is_repair,
                vip=vip_keys,
                before_apply=self._desired.before_apply,
            )
        if outcome.applied:
            await self._data_gate.remember(spec)
        if outcome.in_sync:
            self._specs.mark_reached(spec)
            if postponed_keys:
                self._wake.set()  # starts the second pass

        # If the follower has applied a part of a newer spec, this removal would undo that part.
        if outcome.in_sync and not follower.acted:
            late_keys, removal_error = await self._remove_all_except(wanted_keys, late=True)
            removed_keys += late_keys
            if outcome.applied or removed_keys:
                cleanup.prune_artifacts(self._host, _artifact_digests(resources))

        _add_removals(outcome, removed_keys, removal_error)
        self._report_changes(outcome, untouched_keys, is_repair=is_repair)
        self._schedule_checks(resources, outcome)
        if is_repair and outcome.applied and outcome.in_sync:  # the cause of the drift may still be at work
            self._drift.schedule_pass()
        return outcome

    def _progress_except(self, background_keys: Collection[str]) -> Progress:
        """Return a function that shows a resource in the status while it is applied, unless it is a background one."""

        def progress(key: str) -> contextlib.AbstractAsyncContextManager[None]:
            return contextlib.nullcontext() if key in background_keys else self.report.in_progress(key)

        return progress

    async def _prepare_resources(self, spec: NodeSpec) -> tuple[Resource, ...]:
        """Return the spec's resources, recorded in the ledger. If that fails, keep the network up and raise."""
        try:
            resources = await self._derive_resources(spec)
            self._drift.begin(resources)
            await record_undo_steps(self._host, resources, self._ledger, adopted=spec.adopted)
        except Exception:
            await self._apply_network_only(spec)
            raise
        # This writes markers into directories. `record_undo_steps` would take them for files of the host's owner.
        await self._data_gate.remember(spec)
        return resources

    def _virtual_ip_resources(self, spec: NodeSpec) -> dict[str, Resource]:
        context = Context(spec.running, HostFacts())
        return {resource.key: resource for resource in self._desired.virtual_ip(context)}

    async def _apply_network_only(self, spec: NodeSpec) -> None:
        """Apply only the routes and the virtual IP. Nothing is removed, because the other resources are unknown."""
        if CLUSTER not in self._ledger:  # the host has not been set up yet
            return
        vip_resources = self._virtual_ip_resources(spec)
        reason = DRIFT_REPAIRED if self._specs.was_reached(spec) else CHANGE_APPLIED
        resources = (*routes(Context(spec.running, HostFacts())), *vip_resources.values())
        await record_undo_steps(self._host, resources, self._ledger)
        outcome = await converge(
            self._host,
            resources,
            self._ledger,
            self.report.in_progress,
            is_due=lambda _: True,
            repair=False,
            vip=vip_resources.keys(),
            before_apply=self._desired.before_apply,
        )
        for change in outcome.applied:
            self.report.applied(change.key, change.diff, reason)

    async def _remove_all_except(self, kept_keys: set[str], *, late: bool) -> tuple[list[str], Pending | None]:
        """Remove the other resources, and return their keys and the error, if any. For `late`, see Resource.

        The error is returned instead of raised, because a failed removal must not block repairing the rest.
        """
        try:
            removed_keys = await remove_unwanted(self._host, kept_keys, self._ledger, late=late)
        except (KubefortError, OSError) as error:
            return [], _host_error(f"cannot remove unwanted resources: {describe_error(error)}")
        return removed_keys, None

    async def _derive_resources(self, spec: NodeSpec) -> tuple[Resource, ...]:
        """Return the spec's resources. They are cached until a new spec arrives or a pass fails."""
        if self._derived is None or self._derived.spec is not spec:
            host_facts = await facts.gather(self._host.root)
            self._derived = _DerivedResources(spec, self._desired.resources(spec, host_facts))
        return self._derived.resources

    def _is_new_or_redefined(self, resource: Resource) -> bool:
        """Return whether the resource differs from the one with its key that the host last matched, if any."""
        last = self._in_sync.get(resource.key)
        return last is None or last.resource != resource

    def _is_due(self, resource: Resource) -> bool:
        """Return whether this pass must compare the resource with the host."""
        if resource.key in self._drift.since or self._is_new_or_redefined(resource):
            return True
        return time.monotonic() >= self._in_sync[resource.key].next_check_at

    def _fingerprint_expiring(self, resources: Sequence[Resource]) -> dict[str, object]:
        """Return key → the fingerprints of its files, for each resource that expires, such as a certificate."""
        fingerprints: dict[str, object] = {}
        for resource in resources:
            if resource.expires:
                fingerprints[resource.key] = [fingerprint(self._host.resolve(path)) for path in resource.watched]
        return fingerprints

    def _untouched_expiring_keys(self, resources: Sequence[Resource]) -> set[str]:
        """Return the keys of the resources that expire, if their files are unchanged since they were last in sync."""
        current = self._fingerprint_expiring(resources)
        return {key for key in current if current[key] == self._fingerprints_in_sync.get(key)}

    def _report_changes(self, outcome: Outcome, untouched_keys: Collection[str], *, is_repair: bool) -> None:
        """Emit an event for each applied resource, which says whether the change was planned or repaired drift.

        Args:
            untouched_keys: Expiring resources whose files nothing had changed, so that applying one was a renewal.
            is_repair: Whether the host has been in sync with this spec before, possibly before the agent started.
        """
        finished_diffs = {change.key: change.diff for change in outcome.applied}
        diffs = finished_diffs | outcome.unfinished
        # `_in_sync` is kept only in memory, so it is empty in the first pass after the agent has started.
        is_repair_after_start = is_repair and not self._in_sync
        follows_planned_change = False
        for resource in outcome.checked:
            if resource.key not in diffs:
                continue
            drifted_at = self._drift.since.get(resource.key)  # None unless the drift watcher has seen a change
            is_renewal = resource.key in untouched_keys and drifted_at is None
            # Resources are in dependency order, so a planned change may make the later ones differ.
            is_consequence = follows_planned_change and drifted_at is None
            if is_repair_after_start:
                reason = RESTORED_AT_START
            elif self._is_new_or_redefined(resource) or is_renewal or is_consequence:
                reason = CHANGE_APPLIED
                follows_planned_change = True
            else:
                reason = DRIFT_REPAIRED
            self._unreported.setdefault(resource.key, _UnreportedChange(diffs[resource.key], reason, drifted_at))

        # The event of a resource that still differs waits until it is in sync, which may need no second change.
        for key in list(self._unreported):
            if outcome.in_sync or key in finished_diffs:
                change = self._unreported.pop(key)
                self.report.applied(key, change.diff, change.reason, change.drifted_at)

    def _schedule_checks(self, resources: Sequence[Resource], outcome: Outcome) -> None:
        """Set when each resource is compared again: after its interval if all are in sync, else in the next pass."""
        now = time.monotonic()
        if not outcome.in_sync:
            # Resources before the failed one are in sync, but checks are cheap and errors are rare.
            self._in_sync = {key: _InSync(last.resource, now) for key, last in self._in_sync.items()}
            return
        self._fingerprints_in_sync = self._fingerprint_expiring(resources)
        wanted_keys = {resource.key for resource in resources}
        self._in_sync = {key: last for key, last in self._in_sync.items() if key in wanted_keys}
        applied_keys = {change.key for change in outcome.applied}
        for resource in outcome.checked:
            # The drift watcher cannot tell this pass's write from an edit just after it, so compare the file again.
            may_hide_edit = resource.key in applied_keys and bool(resource.watched)
            self._in_sync[resource.key] = _InSync(resource, now if may_hide_edit else now + resource.check_interval_s)

    async def _reset(self, spec: NodeSpec) -> Outcome:
        """Handle stage absent: undo everything that the agent created."""
        self._in_sync.clear()
        self._last_preflight = None
        self._specs.forget_reached()
        self._data_gate.release(self._ledger)
        if len(self._ledger) == 0:
            return Outcome()
        await cleanup.stop(self._host)
        removed = await remove_all(self._host, self._ledger, adopted=spec.adopted)
        self.report.event("Reset", f"removed {len(removed)} resources", diff=tuple(f"- {key}" for key in removed))
        return Outcome(removed=removed)

    async def _release(self, spec: NodeSpec) -> Outcome:
        """Leave everything to the host's owner. The ledger is cleared last, so that an interruption repeats it all."""
        self._in_sync.clear()
        if len(self._ledger) == 0:
            return Outcome()
        await self._desired.release(self._host, spec)
        self._specs.forget_reached()
        self._data_gate.release(self._ledger)
        resource_count = len(self._ledger)
        self._ledger.clear()
        self.report.event("HandedBack", f"left {resource_count} resources to the host's owner")
        return Outcome()

    async def _run_preflight_if_due(self, spec: NodeSpec) -> None:
        """Run preflight for a new generation, and repeat it in every pass until the operator has fixed all errors."""
        last_run = self._last_preflight
        if last_run is not None and last_run.generation == spec.generation:
            has_errors = any(check.severity == "error" for check in last_run.checks)
            if not has_errors:
                return
        self._last_preflight = _PreflightRun(spec.generation, await self._preflight(self._host, spec))


def _host_error(message: str) -> Pending:
    return Pending(WHOLE_HOST, RECONCILE_FAILED, message)


def _artifact_digests(resources: Sequence[Resource]) -> set[str]:
    """Return the SHA-256 of each artifact that the resources use."""
    artifacts = [getattr(resource, "artifact", None) for resource in resources]
    return {artifact.sha256 for artifact in artifacts if artifact}


def _add_removals(outcome: Outcome, removed_keys: Sequence[str], removal_error: Pending | None) -> None:
    """Add the removed keys and the failed removal to `outcome`. An error in applying a resource takes precedence."""
    outcome.removed.extend(removed_keys)
    if removal_error is None:
        return
    if outcome.error is None:
        outcome.error = removal_error
    else:
        outcome.pending.append(removal_error)
