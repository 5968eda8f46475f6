"""The reconcile loop: take a spec, make the host match it, report the status. Level-triggered: it needs no history."""

from __future__ import annotations

import asyncio
import contextlib
import time
import traceback
from collections.abc import Awaitable, Callable, Collection, Iterable, Iterator, Sequence
from dataclasses import dataclass
from typing import Protocol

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
    BeforeApply,
    Outcome,
    converge,
    describe_error,
    is_timeout,
    observe,
    own,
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
RETRY = 7.0
"""Maximum seconds between a failed pass and the next one."""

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
    """

    resources: Callable[[NodeSpec, HostFacts], tuple[Resource, ...]]
    probes: Callable[[NodeSpec], Sequence[Probe]]
    virtual_ip: Callable[[Context], Iterable[Resource]]
    follower: Callable[[Host, SpecFile, Ledger, NodeSpec], contextlib.AbstractAsyncContextManager[UrgentSpecFollower]]
    before_apply: tuple[BeforeApply, ...]
    undo_steps: tuple[type[UndoStep], ...]


Preflight = Callable[[Host, NodeSpec], Awaitable[tuple[Check, ...]]]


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
        self._synced: dict[str, tuple[Resource, float]] = {}
        self._expiring: dict[str, object] = {}  # the files of the resources that expire, when last in sync
        self._unreported: dict[str, tuple[tuple[str, ...], str, float]] = {}  # the arguments of Report.applied
        self._checked: tuple[int, tuple[Check, ...]] | None = None
        self._built: tuple[NodeSpec, tuple[Resource, ...]] | None = None
        self._busy = True
        self._routes_due = False
        self._data = DataGate(host, report)
        self.routes = RouteFollower(host, specs, ledger, self._recheck_routes)

    def accept(self, spec: NodeSpec, own_name: str) -> None:
        """Store a spec durably and trigger a pass. Raises Refused if the spec is outdated or for another host."""
        held = self._specs.spec
        if held is not None and spec.term > held.term and (kept := keep_replica(self._host, held.term)):
            self.report.event("CoordinatorStateKept", f"copied this host's previous coordinator state to {kept}")
        if self._specs.accept(spec, own_name, bare=len(self._ledger) == 0):
            _log.info("spec accepted", generation=spec.generation, stage=spec.stage)
            self._wake.set()

    def _recheck_routes(self) -> None:
        self._routes_due = True
        self._wake.set()

    async def run(self) -> None:
        """Run a pass every TICK seconds: sooner after an error or drift, at once for a new spec.

        Return if the disk with the agent's own state goes away, so that the agent waits in its unit and writes nothing.
        """
        pauses = backoff(0.5, RETRY)
        seen = self._specs.spec
        self._drift.listen()
        try:
            while True:
                before = seen
                seen = self._specs.spec
                self._wake.clear()
                ok = await self.cycle()
                if self._data.lacks_own_state:
                    return
                if ok or seen is not before:
                    pauses = backoff(0.5, RETRY)
                with contextlib.suppress(TimeoutError):
                    await within(TICK if ok else next(pauses), self._wake.wait())
        finally:
            self._drift.close()

    async def cycle(self) -> bool:
        """Run one pass over the current spec and return whether the host matches it."""
        spec = self._specs.spec
        if spec is None:
            return True
        self._host.clear_caches()
        if self._routes_due:
            self._synced = {key: known for key, known in self._synced.items() if not isinstance(known[0], PodRoutes)}
            self._routes_due = False
        self.report.begin(spec)
        try:
            outcome = await self._pass(spec)
        except (KubefortError, OSError) as error:
            outcome = Outcome(error=Pending("", RECONCILE_FAILED, describe_error(error)), timed_out=is_timeout(error))
        except Exception as error:  # noqa: BLE001 - reporting a bug is better than a crash loop
            _log.error("internal error in kubefort-agent", trace=traceback.format_exc())
            outcome = Outcome(error=Pending("", RECONCILE_FAILED, describe_error(error)))
        if not outcome.in_sync and not is_paused(spec):
            self._built = None
        self._drift.end([key for key, _ in outcome.applied], in_sync=outcome.in_sync)
        self._release_memory_if_idle(outcome)
        await self._after_pass(spec, outcome)
        # A check that timed out on a busy host has found no difference, so a host that was in sync stays so.
        unchecked = outcome.timed_out and not outcome.pending and self.report.converged
        unknown = self.report.grace.is_unknown(RECONCILE_FAILED, ok=outcome.in_sync, timed_out=unchecked)
        if self._specs.is_current(spec) and not unknown:
            self.report.record_outcome(spec, outcome, self._checked[1] if self._checked else None)
        return outcome.in_sync

    def _release_memory_if_idle(self, outcome: Outcome) -> None:
        """Release free memory at the first idle pass after a busy one."""
        idle = outcome.in_sync and not outcome.applied and not outcome.removed
        if idle and self._busy:
            memory.release_free_memory()
        self._busy = not idle

    async def _pass(self, spec: NodeSpec) -> Outcome:
        missing = await self._data.blocker(spec)
        waiting = Outcome(error=missing)
        if is_paused(spec):
            return waiting if missing else await observe(self._host, await self._resources(spec), self._ledger)
        if spec.stage == "absent":
            return waiting if missing and missing.reason != DATA_MISSING else await self._reset(spec)
        if spec.stage == "enrolled":
            return await self._check(spec)
        self._checked = None
        if not missing:
            return await self._apply(spec)
        if not self._data.lacks_own_state:
            await self._keep_network(spec)
        return waiting

    async def _apply(self, spec: NodeSpec) -> Outcome:
        """Remove what the spec does not want, apply its resources, and then remove what had to wait for them."""
        vip = self._virtual_ip(spec)
        resources = await self._own_resources(spec)
        wanted = {CLUSTER, *(resource.key for resource in resources)}
        replaced = {key for resource in resources for key in resource.replaces}
        removed, stuck = await self._remove(wanted | replaced, late=False)

        repair = self._specs.was_reached(spec)
        intact = self._intact(resources)
        background = {resource.key for resource in resources if resource.background}
        postponed = set() if repair else background - self._synced.keys()

        def progress(key: str) -> contextlib.AbstractAsyncContextManager[None]:
            return contextlib.nullcontext() if key in background else self.report.in_progress(key)

        async with self._desired.follower(self._host, self._specs, self._ledger, spec) as follower:
            current = follower.current(resource for resource in resources if resource.key not in postponed)
            outcome = await converge(
                self._host,
                current,
                self._ledger,
                progress,
                is_due=self._is_due,
                repair=repair,
                vip=vip,
                before_apply=self._desired.before_apply,
            )
        if outcome.applied:
            await self._data.remember(spec)
        if outcome.in_sync:
            self._specs.mark_reached(spec)
            if postponed:
                self._wake.set()  # for a second pass, after this one has been reported

        if outcome.in_sync and not follower.acted:  # otherwise this would remove what the newer spec needs
            more, stuck = await self._remove(wanted, late=True)
            removed += more
            if outcome.applied or removed:
                cleanup.prune_artifacts(self._host, _artifacts(resources))

        _add_removals(outcome, removed, stuck)
        self._report_applied(outcome, intact, repair=repair)
        self._remember(resources, outcome)
        return outcome

    async def _own_resources(self, spec: NodeSpec) -> tuple[Resource, ...]:
        """Return the spec's resources, recorded in the ledger. If that fails, keep the network up and raise."""
        try:
            resources = await self._resources(spec)
            self._drift.begin(resources)
            await own(self._host, resources, self._ledger, adopted=spec.adopted)
        except Exception:
            await self._keep_network(spec)
            raise
        await self._data.remember(spec)  # after `own`, which would take a marker for a file of the owner
        return resources

    def _virtual_ip(self, spec: NodeSpec) -> dict[str, Resource]:
        return {each.key: each for each in self._desired.virtual_ip(Context(spec.running, HostFacts()))}

    async def _keep_network(self, spec: NodeSpec) -> None:
        """Apply only the routes and the virtual IP. Nothing is removed, because the other resources are unknown."""
        if CLUSTER not in self._ledger:  # the host has not been set up yet
            return
        vip = self._virtual_ip(spec)
        repair = self._specs.was_reached(spec)
        resources = (*routes(Context(spec.running, HostFacts())), *vip.values())
        await own(self._host, resources, self._ledger)
        progress = self.report.in_progress
        outcome = await converge(
            self._host, resources, self._ledger, progress, is_due=lambda _: True, repair=False, vip=vip
        )
        for key, diff in outcome.applied:
            self.report.applied(key, diff, DRIFT_REPAIRED if repair else CHANGE_APPLIED)

    async def _remove(self, wanted: set[str], *, late: bool) -> tuple[list[str], Pending | None]:
        """Return the removed keys and the error, if any. A failed removal must not block repairing the rest."""
        try:
            return await remove_unwanted(self._host, wanted, self._ledger, late=late), None
        except (KubefortError, OSError) as error:
            return [], Pending("", RECONCILE_FAILED, f"cannot remove unwanted resources: {describe_error(error)}")

    async def _resources(self, spec: NodeSpec) -> tuple[Resource, ...]:
        """Return the resources, rebuilt for a new spec and after an error, when the host's facts may have changed."""
        if self._built is None or self._built[0] is not spec:
            self._built = (spec, self._desired.resources(spec, await facts.gather(self._host.root)))
        return self._built[1]

    def _is_due(self, resource: Resource) -> bool:
        known = self._synced.get(resource.key)
        touched = resource.key in self._drift.since
        return touched or known is None or known[0] != resource or time.monotonic() >= known[1]

    def _files_that_expire(self, resources: Sequence[Resource]) -> dict[str, object]:
        return {r.key: [fingerprint(self._host.resolve(path)) for path in r.watched] for r in resources if r.expires}

    def _intact(self, resources: Sequence[Resource]) -> set[str]:
        """Return the keys of the resources that expire, if their files are unchanged since they were last in sync."""
        return {key for key, files in self._files_that_expire(resources).items() if self._expiring.get(key) == files}

    def _report_applied(self, outcome: Outcome, intact: Collection[str], *, repair: bool) -> None:
        """Say why each resource was applied. With `repair`, the host has been in sync with this spec before.

        Nothing has changed the files of the `intact` resources, so they were due for renewal. A resource that still
        differs is reported once it is in sync, which may need no second change.
        """
        after_plan = False
        applied = dict(outcome.applied)
        changed = applied | outcome.unfinished
        for resource in (each for each in outcome.checked if each.key in changed):
            key = resource.key
            known = self._synced.get(resource.key)
            touched = self._drift.since.get(key, 0.0)
            if repair and not self._synced:
                reason = RESTORED_AT_START
            elif known is None or known[0] != resource or key in intact or (after_plan and not touched):
                reason, after_plan = CHANGE_APPLIED, True  # the resources that follow may depend on this one
            else:
                reason = DRIFT_REPAIRED
            self._unreported.setdefault(key, (changed[key], reason, touched))
        for key in [each for each in self._unreported if outcome.in_sync or each in applied]:
            self.report.applied(key, *self._unreported.pop(key))

    def _remember(self, resources: Sequence[Resource], outcome: Outcome) -> None:
        """Schedule each resource's next check: the next pass, unless all are in sync."""
        now = time.monotonic()
        if outcome.in_sync:
            self._expiring = self._files_that_expire(resources)
            keys = {resource.key for resource in resources}
            self._synced = {key: known for key, known in self._synced.items() if key in keys}
            self._synced.update(
                {resource.key: (resource, now + resource.check_interval_s) for resource in outcome.checked}
            )
        else:
            # Resources before the failed one are in sync, but checks are cheap and errors are rare.
            self._synced = {key: (known[0], now) for key, known in self._synced.items()}

    async def _reset(self, spec: NodeSpec) -> Outcome:
        """Handle stage absent: undo everything that the agent created."""
        self._synced.clear()
        self._checked = None
        self._specs.forget_reached()
        self._data.release(self._ledger)
        if len(self._ledger) == 0:
            return Outcome()
        await cleanup.stop(self._host)
        removed = await remove_all(self._host, self._ledger, adopted=spec.adopted)
        self.report.event("Reset", f"removed {len(removed)} resources", diff=tuple(f"- {key}" for key in removed))
        return Outcome(removed=removed)

    async def _check(self, spec: NodeSpec) -> Outcome:
        """Handle stage enrolled: run preflight, and repeat it at every tick until the operator has fixed all errors."""
        done = self._checked
        if done is None or done[0] != spec.generation or any(check.severity == "error" for check in done[1]):
            self._checked = (spec.generation, await self._preflight(self._host, spec))
        return Outcome()


def _artifacts(resources: Sequence[Resource]) -> set[str]:
    """Return the SHA-256 of each artifact that the resources use."""
    return {artifact.sha256 for resource in resources if (artifact := getattr(resource, "artifact", None))}


def _add_removals(outcome: Outcome, removed: Sequence[str], stuck: Pending | None) -> None:
    """Add the removed keys and the failed removal to `outcome`. An error in applying a resource takes precedence."""
    outcome.removed = [*outcome.removed, *removed]
    if stuck and outcome.error:
        outcome.pending.append(stuck)
    elif stuck:
        outcome.error = stuck
