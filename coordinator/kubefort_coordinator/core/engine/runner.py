"""The runner, which starts, resumes, pauses and aborts operations, and executes those that no other one blocks."""

import asyncio
import contextlib
from collections.abc import AsyncIterator, Callable
from typing import Any

from kubefort.errors import InvalidInput, Refused
from kubefort.kubeadm.upgrades import require_workload_patterns
from kubefort.model.document import Document
from kubefort.model.operations.operation import OperationState, PhaseState
from kubefort.model.operations.phases import current_position
from kubefort.model.text import printable_lines
from msgspec.structs import replace

from kubefort_coordinator.core.context import Coordinator
from kubefort_coordinator.core.engine import journal, queue
from kubefort_coordinator.core.engine.conflicts import ConflictResolver
from kubefort_coordinator.core.engine.executor import Executor
from kubefort_coordinator.core.engine.operation import Kinds, OperationType, Risk, require_kind
from kubefort_coordinator.core.engine.progress import NOT_WAITING, Progress
from kubefort_coordinator.core.state.records.documents import OperationRecord
from kubefort_coordinator.core.util import memory

_RESUMABLE = ("failed", "aborted", "paused")


class Runner:
    """Runs operations in the order in which they were started or resumed, concurrently if their needs allow it.

    engine.conflicts decides which goes first, and engine.executor runs the phases of one operation. For operations
    that were requested together, see engine.queue.
    """

    def __init__(self, coordinator: Coordinator, kinds: Kinds) -> None:
        self._coordinator = coordinator
        self._records = coordinator.records
        self._kinds = kinds
        self._tasks: dict[str, asyncio.Task[None]] = {}
        self._progress = Progress()
        self._conflicts = ConflictResolver(coordinator, kinds, executing=self._tasks)
        self._executor = Executor(coordinator, kinds, self._progress)
        self._trimmer = memory.Trimmer()

    def kind(self, name: str) -> OperationType[Any]:
        """Return the kind of operation with this name. Raises InvalidInput if there is none."""
        return require_kind(self._kinds, name)

    # Starting an operation

    def begin(
        self,
        kind_name: str,
        arguments: Document,
        *,
        dry_run: bool = False,
        replace_failed: bool = False,
        requested_by: str = "",
    ) -> OperationState:
        """Journal a new operation, which runs as soon as no other one blocks it. With `dry_run`, change nothing.

        If an identical operation exists and has not succeeded, resume it, with the consent of this request in place of
        its own. With `replace_failed`, abort it and start a new one instead. Raises Refused if it cannot start.
        If nothing is left to do, the result is a succeeded operation without an ID, which is not journalled.
        """
        coordinator = self._coordinator
        kind = self.kind(kind_name)
        arguments = self._resolve(kind, arguments, requested_by)

        def preempts(running: OperationRecord) -> bool:
            return kind.precedence.preempts(arguments, running, coordinator)

        identical = journal.find_same(self._records, kind, arguments)
        if identical is not None and replace_failed:
            self.abort(identical.state.id)
        elif identical is not None and not dry_run:
            if identical.state.status == "running":
                return self.state(identical.state.id)
            if self._is_resumed_by_request(kind, identical):
                return self._resume_for_request(identical, arguments, preempts)
        elif identical is not None and self._is_continued_by_request(kind, identical):
            # The dry run shows what the operation has resolved, which it keeps.
            arguments = journal.arguments_of(journal.with_consent(identical, arguments), kind.arguments)

        kind.admission.check(arguments, coordinator)
        if kind.admission.is_satisfied(arguments, coordinator):
            return OperationState(id="", kind=kind_name, title=kind.title(arguments), status="succeeded", phases=())
        ids_to_abort = self._conflicts.operations_to_abort(kind_name, kind.hosts(arguments), preempts)
        state = OperationState(
            id=journal.new_id(self._records, kind_name),
            kind=kind_name,
            title=printable_lines(kind.title(arguments)),
            status="running",
            phases=(),
            created=coordinator.clock(),
            warnings=kind.preview.warnings(arguments, coordinator),
            requested_by=requested_by,
        )
        if dry_run:
            return journal.with_plan(state, kind.phases(arguments, coordinator))

        for id in ids_to_abort:
            self.abort(id)
        with coordinator.publisher.transaction():
            self._executor.start(kind, arguments, state)
            queue.drop_outdated(coordinator)
            journal.prune(self._records)
        return self.state(state.id)

    def _resolve(self, kind: OperationType[Any], arguments: Document, requested_by: str) -> Document:
        resolved: Document = kind.admission.resolve(arguments, self._coordinator)
        if requested_by == "scheduler":
            resolved = kind.admission.unattended(resolved)
        return resolved

    def _is_continued_by_request(self, kind: OperationType[Any], record: OperationRecord) -> bool:
        return record.state.status == "running" or self._is_resumed_by_request(kind, record)

    def _is_resumed_by_request(self, kind: OperationType[Any], record: OperationRecord) -> bool:
        """Return whether a request that is identical to this operation resumes it, instead of starting a new one."""
        return (
            record.state.status in _RESUMABLE
            and kind.resumption.by_same_request(record, self._coordinator)
            and self._resume_blocker(record) is None
        )

    def _resume_for_request(
        self, record: OperationRecord, arguments: Document, preempts: Callable[[OperationRecord], bool]
    ) -> OperationState:
        """Resume a stopped operation for an identical request, and abort the running operations that it preempts."""
        id = record.state.id
        # Check first, so that a request that is refused aborts nothing.
        self._executor.revalidate(record)
        with self._records.transaction():
            for running in self._records.running():
                if preempts(running):
                    self.abort(running.state.id)
            # This request does not ask for the operations that were queued behind the stopped one.
            queue.drop_after(self._coordinator, id)
            self._records.put_operation(journal.with_consent(self._records.require_operation(id), arguments))
            return self.resume(id)

    # Resuming an operation

    def resume(self, id: str, ignored_checks: tuple[str, ...] = (), workloads: tuple[str, ...] = ()) -> OperationState:
        """Resume a failed, aborted or paused operation. If given, `ignored_checks` replaces the hosts' ignored checks.

        A rollout or a drain adds `workloads` to those that it ignores, and must have stopped for that.
        If it waits for an earlier operation of its queue, resume that one and return its state.
        Raises Refused if nothing is left to do, if its checks fail now, or if a running operation conflicts with it.
        """
        record = self._records.require_operation(id)
        if record.state.status == "running":
            if workloads:
                raise Refused(f"cannot change {id}: it is running", f"run `kfctl operation abort {id}`, then resume it")
            return self.state(id)
        if blocker := self._resume_blocker(record):
            hint = "if it is still needed, run the command that started it again"
            raise Refused(f"cannot resume {id}: {blocker}", hint)
        # Put this operation back into its queue, and resume the one that it follows.
        if queue.is_blocked(self._records, record):
            with self._records.transaction():
                journal.update(self._records, record, status="queued", hint="", ended=0.0)
                return self.resume(record.state.after, ignored_checks, workloads)

        if workloads:
            record = self._with_ignored_workloads(record, workloads)
        self._executor.revalidate(record)
        phases = self._phases_to_resume(record)
        for id_to_abort in self._conflicts.operations_to_abort(record.state.kind, record.hosts):
            self.abort(id_to_abort)
        with self._coordinator.publisher.transaction():
            # Reinsert the record so that it sorts last, after the operations that are already running.
            self._records.delete_operation(id)
            record = replace(record, pausing=False, overtaken=False, waiting_since=NOT_WAITING, timers={})
            journal.update(self._records, record, status="running", error="", hint="", ended=0.0, phases=phases)
            if ignored_checks:
                self._set_ignored_checks(record.hosts, ignored_checks)
            # A new generation makes the agents reconcile and run their checks again.
            self._coordinator.publisher.publish(force=record.hosts)
        return self.state(id)

    def _resume_risk(self, record: OperationRecord) -> Risk:
        kind = self._kinds.get(record.state.kind)
        if kind is None or not record.state.phases:
            return "none"
        return kind.resumption.risk(record, self._coordinator)

    def _resume_blocker(self, record: OperationRecord) -> str | None:
        """Return why a stopped operation cannot be resumed, or None if it can."""
        if blocker := journal.resume_blocker(self._records, record):
            return blocker
        if self._resume_risk(record) == "refused":
            return "it is destructive, and its reason may be gone"
        return None

    def _set_ignored_checks(self, hosts: tuple[str, ...], ignored_checks: tuple[str, ...]) -> None:
        for name in hosts:
            if self._records.host(name) is not None:
                self._coordinator.publisher.update_host(name, ignored_checks=ignored_checks)

    def _with_ignored_workloads(self, record: OperationRecord, workloads: tuple[str, ...]) -> OperationRecord:
        """Return the record with `workloads` added to those that it ignores."""
        kind = self.kind(record.state.kind)
        arguments = journal.arguments_of(record, kind.arguments)
        field_name = kind.resumption.workloads_argument
        settings = getattr(arguments, field_name, None)
        if settings is None:
            raise InvalidInput(f"{record.state.id} is not a rollout or a drain", "resume it without --ignore-workloads")
        ignored = tuple(dict.fromkeys(settings.ignored_workloads + workloads))
        require_workload_patterns(ignored)
        settings = replace(settings, ignored_workloads=ignored)
        arguments = replace(arguments, **{field_name: settings})
        return replace(record, arguments=journal.stored(arguments))

    def _phases_to_resume(self, record: OperationRecord) -> tuple[PhaseState, ...]:
        """Return the phases of a stopped operation, with those pending again whose result may be out of date."""
        phases = record.state.phases
        position = current_position(record.state)
        # If all phases are done, use a placeholder that belongs to no host.
        stopped_at = phases[position] if position < len(phases) else PhaseState(name="", title="")
        kind = self._kinds.get(record.state.kind)
        repeated_names = kind.resumption.repeated_phases if kind else ()
        repeated_position = kind.resumption.repeated_position(record, self._coordinator) if kind else None

        resumed = []
        for index, phase in enumerate(phases):
            # Traffic may have shifted since the operation stopped, so all phases of that host run again.
            is_on_same_host = bool(phase.host) and phase.host == stopped_at.host
            is_repeated = is_on_same_host or phase.name in repeated_names or index == repeated_position
            must_run = phase.status != "done" or is_repeated
            resumed.append(replace(phase, status="pending", ended=0.0) if must_run else phase)
        return tuple(resumed)

    # Stopping an operation

    def abort(self, id: str) -> OperationState:
        """Abort an operation between two steps. Its changes are not rolled back, and it can be resumed."""
        record = self._records.require_operation(id)
        if record.state.status in ("running", "queued"):
            self._executor.end(record, "aborted", hint=journal.resume_hint(id))
            self._cancel_task(id)
        elif record.state.status in ("paused", "failed"):
            # The failure is no longer reported. A host can resume its failed join, but not an aborted one.
            journal.update(self._records, record, status="aborted", hint=journal.resume_hint(id))
        return self.state(id)

    def pause(self, id: str) -> OperationState:
        """Pause an operation after its current phase has finished. It can be resumed."""
        record = self._records.require_operation(id)
        if record.state.status not in ("running", "queued"):
            raise Refused(
                f"cannot pause {id}: it is not running (status: {record.state.status})",
                "run `kfctl operation list` to see all operations",
            )
        is_in_phase = any(phase.status == "running" for phase in record.state.phases)
        if not is_in_phase:
            self._executor.end(record, "paused", hint=journal.resume_hint(id))
            self._cancel_task(id)
        elif not record.pausing:
            self._records.put_operation(replace(record, pausing=True))
        return self.state(id)

    def _cancel_task(self, id: str) -> None:
        if id in self._tasks:
            self._tasks[id].cancel()

    # The state of operations

    def state(self, id: str) -> OperationState:
        """Return the journalled state of an operation, including what it is waiting for."""
        return self._with_waiting(self._records.require_operation(id).state)

    def states(self) -> list[OperationState]:
        """Return the states of all operations, including what has become of those that stopped."""
        records = self._records.operations()
        states: list[OperationState] = []
        for record in records:
            if record.state.status in _RESUMABLE:
                state = replace(
                    record.state,
                    superseded_by=journal.superseded_by(record, records),
                    resumable=self._resume_blocker(record) is None,
                    destructive=self._resume_risk(record) != "none",
                )
            else:
                waiting_since = self._progress.waiting_since.get(record.state.id, NOT_WAITING)
                state = replace(self._with_waiting(record.state), waiting_since=waiting_since)
            states.append(state)
        return states

    async def watch(self, id: str) -> AsyncIterator[OperationState]:
        """Yield the state of an operation whenever it changes, until the operation ends.

        For a queued operation, these are the states of the operation that it waits for.
        """
        id = queue.blocker(self._records, id)
        previous: OperationState | None = None
        while True:
            changes_seen = self._coordinator.changed.count
            state = self.state(id)
            # An unchanged state is usually the same object, which saves comparing all its phases.
            if state is not previous and state != previous:
                yield state
            previous = state
            if state.status != "running":
                return
            await self._coordinator.changed.wait(changes_seen)

    def _with_waiting(self, state: OperationState) -> OperationState:
        """Add what a running operation waits for: what its phase has reported, or else the operation ahead of it."""
        if state.status != "running":
            return state
        if waiting_for := self._progress.waiting_for.get(state.id):
            return self._progress.with_waiting(state, waiting_for)
        if ahead := self._conflicts.operation_ahead(self._records.require_operation(state.id)):
            return self._progress.with_waiting(state, f"operation {ahead.id} ({ahead.title}) to finish")
        return state

    # The main loop

    async def run(self) -> None:
        """Execute operations until cancelled. Those interrupted by a crash are the oldest, so they run first."""
        changed = self._coordinator.changed
        try:
            while True:
                changes_seen = changed.count
                self._drop_finished_tasks()
                for rollout in self._conflicts.rollouts_that_hold_up_repairs():
                    self._move_to_end(rollout)
                self._start_tasks()
                await changed.wait(changes_seen)
        finally:
            for task in self._tasks.values():
                task.cancel()
            if self._tasks:
                await asyncio.wait(self._tasks.values())

    def _drop_finished_tasks(self) -> None:
        """Forget finished tasks. Re-raises the exception of a task that could not even journal its failure."""
        for id, task in list(self._tasks.items()):
            if task.done():
                del self._tasks[id]
                self._progress.forget(id)
                with contextlib.suppress(asyncio.CancelledError):
                    task.result()
                self._trimmer.request()

    def _move_to_end(self, record: OperationRecord) -> None:
        """Stop executing an operation, and queue it behind all running ones. It then continues as after a resume."""
        self._cancel_task(record.state.id)
        with self._records.transaction():
            # Operations run in the order in which their records were inserted.
            self._records.delete_operation(record.state.id)
            moved = replace(record, overtaken=True, waiting_since=NOT_WAITING, timers={})
            journal.update(self._records, moved, phases=self._phases_to_resume(record))

    def _start_tasks(self) -> None:
        """Start executing each running operation that has no other one ahead of it."""
        for record in self._records.running():
            id = record.state.id
            if id not in self._tasks and self._conflicts.operation_ahead(record) is None:
                task = asyncio.create_task(self._executor.execute(id), name=id)
                task.add_done_callback(lambda _: self._coordinator.changed.notify())
                self._tasks[id] = task
