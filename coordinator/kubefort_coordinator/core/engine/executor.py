"""Execute the phases of one operation in order, and journal its start, its progress and its end.

The start and end of each phase are journalled. What a phase waits for is kept only in memory (engine.progress).
"""

import asyncio
import contextlib
import time
from collections.abc import Callable, Iterable
from functools import partial
from typing import Any, Literal

from kubefort.errors import KubefortError, Unavailable, describe_bug
from kubefort.model.document import Document
from kubefort.model.operations.operation import OperationState, PhaseState
from kubefort.model.text import printable_lines
from kubefort.system import log
from kubefort.system.retry import within
from msgspec.structs import replace

from kubefort_coordinator.core.context import Coordinator
from kubefort_coordinator.core.engine import journal, queue
from kubefort_coordinator.core.engine.operation import Kinds, OperationType, require_kind
from kubefort_coordinator.core.engine.phase import (
    OPERATION_ID,
    Done,
    Outcome,
    Pause,
    Paused,
    Phase,
    Replan,
    Wait,
    Withdrawn,
)
from kubefort_coordinator.core.engine.progress import NOT_WAITING, Progress
from kubefort_coordinator.core.state.records.documents import OperationRecord
from kubefort_coordinator.core.util import off_loop

LOG = log.get("operations")

JOURNALLED_WAIT_S = 60.0
"""Waits and timers are journalled, for the next leader, only once they have lasted this long."""
DEADLINE = "deadline"
"""The key in OperationRecord.timers of the seconds that the phase has used of its deadline."""
MIN_ATTEMPT_S = 1.0
"""Each run of a phase gets at least this long, even if its deadline is closer."""
RETRY_S = 0.5
"""How soon a phase runs again after it has raised Unavailable or got no response."""
REST_FACTOR = 4
MAX_REST_S = 2.0
"""A waiting phase rests REST_FACTOR times the processor time that its last run took, up to this limit. Every status of
every host is a change, so a phase that looks at all hosts would otherwise look at each of them once for every other."""


class _PhaseDeadline:
    """The monotonic time at which a waiting phase fails, unless it makes progress first."""

    def __init__(self, limit_s: float, *, used_s: float, now: float) -> None:
        """`used_s` is the part of the limit that the phase has used under an earlier leader."""
        self._limit_s = limit_s
        self._updated_at = now
        self._least_left: int | None = None
        # However much was used, the phase gets some time under this leader.
        grace_s = min(limit_s, JOURNALLED_WAIT_S)
        self.expires_at = now + max(limit_s - used_s, grace_s)

    @property
    def remaining_s(self) -> float:
        """The seconds that were left at the last call of `advance`."""
        return self.expires_at - self._updated_at

    @property
    def used_s(self) -> float:
        return self._limit_s - self.remaining_s

    def advance(self, now: float, *, is_suspended: bool) -> None:
        """Let the time since the last call pass. If the deadline `is_suspended`, that time does not count."""
        if is_suspended:
            self.expires_at += now - self._updated_at
        self._updated_at = now

    def restart_on_progress(self, left: int | None) -> bool:
        """Restart the deadline if less work is `left` than ever before (see Wait), and return whether it did."""
        if left is None:
            return False
        if self._least_left is None:
            # The first count is no progress, or each new leader would restart the deadline.
            self._least_left = left
            return False
        if left >= self._least_left:
            return False
        self._least_left = left
        self.expires_at = self._updated_at + self._limit_s
        return True


class Executor:
    """Executes operations for the runner, which decides when."""

    def __init__(self, coordinator: Coordinator, kinds: Kinds, progress: Progress) -> None:
        self._coordinator = coordinator
        self._records = coordinator.records
        self._kinds = kinds
        self._progress = progress
        self._exclusive_lock = asyncio.Lock()

    async def execute(self, id: str) -> None:
        """Run the remaining phases of an operation, and journal how it ends.

        If a phase has the rest planned again, this returns with the operation still running. The runner then calls it
        again, in a new task.
        """
        OPERATION_ID.set(id)
        record = self._records.require_operation(id)
        try:
            kind = require_kind(self._kinds, record.state.kind)
            record = await self._start_or_revalidate(kind, record)
            phases = self._plan_phases(kind, record)
            for position, phase in enumerate(phases):
                may_continue = await self._run_phase(id, position, phase)
                if not may_continue:
                    return
        except Withdrawn as error:
            self._withdraw(kind, id, error)
        except Paused as error:
            self._stop(id, error, "paused")
        except KubefortError as error:
            self._stop(id, error, "failed")
        except Exception as error:
            LOG.exception("unexpected exception in a phase", operation=id)
            hint = "run `journalctl -u kubefort-coordinator` to see the traceback"
            self._stop(id, KubefortError(describe_bug(error), hint), "failed")
        else:
            self.end(self._records.require_operation(id), "succeeded")

    # Starting an operation

    def start(self, kind: OperationType[Any], arguments: Document, state: OperationState, request: str = "") -> None:
        """Make the changes with which an operation begins, and journal it with its phases.

        For `request`, see OperationRecord.
        """
        with OPERATION_ID.set(state.id), self._coordinator.publisher.transaction():
            kind.lifecycle.on_begin(arguments, self._coordinator)
            state = journal.with_plan(state, kind.phases(arguments, self._coordinator))
            record = OperationRecord(state, journal.stored(arguments), kind.hosts(arguments), request=request)
            self._records.put_operation(record)

    def revalidate(self, record: OperationRecord) -> None:
        """Raise if a stopped operation must not continue in the cluster as it is now."""
        kind = self._kinds.get(record.state.kind)
        is_checked_at_start = record.deferred or record.withdrawn
        if kind is None or is_checked_at_start:
            return
        arguments = kind.replanning.replan(journal.arguments_of(record, kind.arguments), self._coordinator)
        are_all_hosts_removed = bool(record.hosts) and not kind.hosts(arguments)
        if not are_all_hosts_removed:
            check = kind.resumption.revalidate or kind.admission.check
            check(arguments, self._coordinator)

    async def _start_or_revalidate(self, kind: OperationType[Any], record: OperationRecord) -> OperationRecord:
        """Start an operation that has yet to begin, or revalidate one that was overtaken. Return its new record."""
        id = record.state.id
        arguments = journal.arguments_of(record, kind.arguments)
        replanning = kind.replanning
        # An operation that follows joins begins again if hosts have joined or left since it was planned.
        must_begin_again = replanning.follows_joins and replanning.replan(arguments, self._coordinator) != arguments
        has_yet_to_begin = record.deferred or record.withdrawn
        if has_yet_to_begin or must_begin_again:
            await queue.wait_for_agents(self._coordinator)
            await kind.admission.refresh_state(self._coordinator)
            await off_loop.run(lambda: self._start_journalled(kind, self._records.require_operation(id)))
            record = self._records.require_operation(id)
        if record.overtaken:
            await off_loop.run(partial(self.revalidate, record))
            record = replace(self._records.require_operation(id), overtaken=False)
            self._records.put_operation(record)
        return record

    def _start_journalled(self, kind: OperationType[Any], record: OperationRecord) -> None:
        """Resolve, check and start an operation that was journalled earlier, against the cluster as it is now."""
        planned = journal.arguments_of(record, kind.arguments)
        arguments = kind.replanning.replan(planned, self._coordinator)
        # For arguments without hosts, `resolve` would choose every host.
        are_all_hosts_removed = bool(kind.hosts(planned)) and not kind.hosts(arguments)
        if not are_all_hosts_removed:
            arguments = kind.admission.resolve(arguments, self._coordinator)
            kind.admission.check(arguments, self._coordinator)
        state = replace(record.state, warnings=kind.preview.warnings(arguments, self._coordinator))
        self.start(kind, arguments, state, record.request)

    def _plan_phases(self, kind: OperationType[Any], record: OperationRecord) -> tuple[Phase, ...]:
        """Return the operation's phases for the cluster as it is now. If they have changed, reset their states."""
        planned = journal.arguments_of(record, kind.arguments)
        # An operation that follows joins was already replanned in _start_or_revalidate.
        arguments = planned if kind.replanning.follows_joins else kind.replanning.replan(planned, self._coordinator)
        is_replanned = arguments != planned
        if is_replanned:
            kind.replanning.on_start_over(self._coordinator)
            record = replace(record, arguments=journal.stored(arguments), hosts=kind.hosts(arguments))

        phases = kind.phases(arguments, self._coordinator)
        if is_replanned or _names_and_hosts(phases) != _names_and_hosts(record.state.phases):
            # The cluster or Kubefort has changed. Starting over is safe, because phases are idempotent.
            states = journal.of_phases(phases)
        else:
            states = journal.carried_over(record.state.phases, journal.of_phases(phases))
        journal.update(self._records, record, phases=states)

        id = record.state.id
        while change := kind.replanning.before_phases(self._records.require_operation(id), phases, self._coordinator):
            phases = self._replan(id, change)
        return phases

    def _replan(self, id: str, change: Callable[[], None]) -> tuple[Phase, ...]:
        """Make a change from which other phases follow, and journal and return those. What is done stays done."""
        with self._records.transaction():
            change()
            record = self._records.require_operation(id)
            kind = require_kind(self._kinds, record.state.kind)
            phases = kind.phases(journal.arguments_of(record, kind.arguments), self._coordinator)
            states = journal.carried_over(record.state.phases, journal.of_phases(phases))
            journal.update(self._records, record, phases=states)
        return phases

    # Running a phase

    async def _run_phase(self, id: str, position: int, phase: Phase) -> bool:
        """Run one phase unless it is done, and journal its outcome. Return whether the next phase may follow.

        It may not if the operation is now paused, or if the list of phases has changed.
        """
        record = self._records.require_operation(id)
        if record.pausing:
            self._pause(id)
            return False
        if record.state.phases[position].status == "done":
            return True

        self._progress.position[id] = position
        journal.update_phase(self._records, id, position, status="running", started=self._coordinator.clock())
        LOG.info(phase.title, operation=id, phase=phase.name)
        try:
            outcome = await self._repeat_while_waiting(id, phase)
        except Replan as replan:
            with self._records.transaction():
                self._clear_wait(id)
                journal.update_phase(self._records, id, position, status="pending")
                self._replan(id, replan.change)
            return False

        # None means that an operator has paused a phase that only guards. It runs again after a resume.
        if outcome is None:
            journal.update_phase(self._records, id, position, status="pending")
            self._pause(id)
            return False
        if isinstance(outcome, Pause):
            self._stop(id, KubefortError(outcome.why, outcome.hint), "paused")
            return False
        now = self._coordinator.clock()
        with self._records.transaction():
            if outcome.replan:
                self._replan(id, outcome.replan)
            journal.update_phase(self._records, id, position, status="done", ended=now, warnings=outcome.warnings)
        return outcome.replan is None

    async def _repeat_while_waiting(self, id: str, phase: Phase) -> Done | Pause | None:
        """Run a phase again after each change, until it no longer waits. Raises KubefortError after its deadline.

        Return None if an operator has paused the operation during a phase that only guards (see Phase.guards).
        """
        coordinator = self._coordinator
        record = self._records.require_operation(id)
        deadline = _PhaseDeadline(phase.deadline, used_s=record.timers.get(DEADLINE, 0.0), now=coordinator.monotonic())
        coordinator.timers.continue_bounds(phase.hosts, record.timers)
        self._progress.waiting_since[id] = record.waiting_since
        while True:
            changes_seen = coordinator.changed.count
            processor_time_before = time.thread_time()
            outcome = await self._run_once(phase, deadline.expires_at)
            if phase.guards and self._records.require_operation(id).pausing:
                return None
            if not isinstance(outcome, Wait):
                self._progress.waiting_for.pop(id, None)
                self._clear_wait(id)
                return outcome

            is_download_queued = coordinator.downloads.delays(record.hosts)
            self._account_for_wait(id, phase, outcome, deadline, is_download_queued=is_download_queued)
            is_new_wait = self._progress.note_wait(id, outcome.what, is_download_queued=is_download_queued)
            if is_new_wait:
                # Wake the clients that watch the operation, but not this loop.
                coordinator.changed.notify()
                changes_seen += 1
            if deadline.remaining_s <= 0:
                message = f"{phase.title}: timed out after {phase.deadline:.0f} s waiting for {outcome.what}"
                raise KubefortError(message, phase.timeout_hint)

            # Rest even if something has changed, so that a costly phase cannot take all of the processor.
            rest_s = min(MAX_REST_S, REST_FACTOR * (time.thread_time() - processor_time_before))
            await asyncio.sleep(rest_s)
            retry_after_s = min(deadline.remaining_s, outcome.retry_after)
            await coordinator.changed.wait(changes_seen, max(0.0, retry_after_s - rest_s))

    async def _run_once(self, phase: Phase, expires_at: float) -> Outcome:
        """Run a phase, at most until the monotonic time `expires_at`. An outage or a timeout becomes a Wait."""
        lock = self._exclusive_lock if phase.exclusive else contextlib.nullcontext()
        try:
            async with lock:
                # The journal must be stored before the phase has any effect.
                await self._records.store.durable()
                timeout_s = max(MIN_ATTEMPT_S, expires_at - self._coordinator.monotonic())
                return await within(timeout_s, phase.run(self._coordinator))
        except Unavailable as error:
            return Wait(error.message, RETRY_S)
        except TimeoutError:
            return Wait("a response", RETRY_S)

    def _account_for_wait(
        self, id: str, phase: Phase, wait: Wait, deadline: _PhaseDeadline, *, is_download_queued: bool
    ) -> None:
        """Update the deadline of a waiting phase, and record how long it has waited, also for the next leader.

        The time in which the operation's hosts are queued for a download does not count.
        """
        deadline.advance(self._coordinator.monotonic(), is_suspended=is_download_queued)
        if deadline.restart_on_progress(wait.left):
            self._set_waiting_since(id, NOT_WAITING)

        # A planned wait, such as for a maintenance window, leaves the next leader the whole deadline.
        used_s = 0.0 if wait.planned else deadline.used_s
        self._journal_timers(id, {DEADLINE: used_s, **self._coordinator.timers.bounds(phase.hosts)})

        if wait.planned or is_download_queued:
            self._set_waiting_since(id, NOT_WAITING)
        else:
            since = self._progress.waiting_since.get(id, NOT_WAITING)
            if since == NOT_WAITING:
                since = self._coordinator.clock()
            self._set_waiting_since(id, since)

    def _clear_wait(self, id: str) -> None:
        self._set_waiting_since(id, NOT_WAITING)
        self._journal_timers(id, {})

    def _set_waiting_since(self, id: str, since: float) -> None:
        """Remember the Unix time at which a wait began. Most phases wait briefly, so only a long wait is journalled."""
        self._progress.waiting_since[id] = since
        record = self._records.require_operation(id)
        if record.waiting_since == since:
            return
        if since == NOT_WAITING or self._coordinator.clock() - since >= JOURNALLED_WAIT_S:
            self._records.put_operation(replace(record, waiting_since=since))

    def _journal_timers(self, id: str, elapsed_by_timer: dict[str, float]) -> None:
        """Journal the seconds on running timers, rounded down to steps of JOURNALLED_WAIT_S.

        The next leader continues from these values, so the time without a leader does not count.
        """
        rounded = {
            timer: elapsed_s - elapsed_s % JOURNALLED_WAIT_S
            for timer, elapsed_s in elapsed_by_timer.items()
            if elapsed_s >= JOURNALLED_WAIT_S
        }
        record = self._records.require_operation(id)
        if record.timers != rounded:
            self._records.put_operation(replace(record, timers=rounded))

    # Ending an operation

    def end(
        self, record: OperationRecord, status: Literal["succeeded", "failed", "paused", "aborted"], **changes: object
    ) -> None:
        """Journal the end of an operation, with these further `changes` to its state. A success advances its queue."""
        kind = self._kinds.get(record.state.kind)
        with OPERATION_ID.set(record.state.id), self._records.transaction():
            journal.update(self._records, record, status=status, ended=self._coordinator.clock(), **changes)
            if kind is not None and not record.deferred:
                kind.lifecycle.on_end(self._coordinator)
            if status == "succeeded":
                queue.advance(self._coordinator, record)

    def _pause(self, id: str) -> None:
        """Pause an operation as an operator has requested."""
        self.end(self._records.require_operation(id), "paused", hint=journal.resume_hint(id))

    def _withdraw(self, kind: OperationType[Any], id: str, error: Withdrawn) -> None:
        """Fail an operation and undo its start, so that a resume begins it again."""
        with self._coordinator.publisher.transaction():
            kind.lifecycle.on_withdraw(self._coordinator)
            self._records.put_operation(replace(self._records.require_operation(id), withdrawn=True))
            self._stop(id, error, "failed")

    def _stop(self, id: str, error: KubefortError, status: Literal["failed", "paused"]) -> None:
        """End an operation because of an error, mark its running phase as failed, and record an event."""
        record = self._records.require_operation(id)
        now = self._coordinator.clock()
        phases = tuple(
            replace(phase, status="failed", ended=now) if phase.status == "running" else phase
            for phase in record.state.phases
        )
        hint = printable_lines(error.hint) or journal.resume_hint(id)
        self.end(record, status, phases=phases, error=printable_lines(error.message), hint=hint)
        reason = f"Operation{status.capitalize()}"
        self._coordinator.events.record("", reason, f"{record.state.title}: {error.message}", warning=True)


def _names_and_hosts(phases: Iterable[Phase | PhaseState]) -> list[tuple[str, str]]:
    return [(phase.name, phase.host) for phase in phases]
