"""The runner, which starts, journals, resumes and aborts operations and executes their phases in order."""

from __future__ import annotations

import asyncio
import contextlib
import time
from collections.abc import AsyncIterator, Callable
from functools import partial
from typing import Any, Literal

import msgspec
from kubefort.errors import InvalidInput, KubefortError, Refused, Unavailable, describe_bug
from kubefort.kubeadm.upgrades import require_workload_patterns
from kubefort.model.document import Document
from kubefort.model.operations.operation import OperationState, PhaseState, RolloutOptions, Split
from kubefort.model.operations.phases import GATE, current_position, only_waits
from kubefort.model.text import printable_lines
from kubefort.system import log
from kubefort.system.retry import within

from kubefort_coordinator.core.context import Coordinator
from kubefort_coordinator.core.engine import journal, queue
from kubefort_coordinator.core.engine.concurrency import Time
from kubefort_coordinator.core.engine.operation import Kinds, OperationType, Risk, interruption
from kubefort_coordinator.core.engine.phase import Done, Outcome, Pause, Paused, Phase, Postponed, Wait, Withdrawn
from kubefort_coordinator.core.engine.progress import Progress
from kubefort_coordinator.core.state.records.documents import OperationRecord
from kubefort_coordinator.core.util import memory, off_loop

LOG = log.get("operations")

_RESUMABLE = ("failed", "aborted", "paused")
JOURNALLED_WAIT_S = 60.0
DEADLINE = "deadline"
"""The phase's own entry in OperationRecord.timers."""
REST_FACTOR = 4
MAX_REST_S = 2.0
"""A waiting phase rests this multiple of the processor time that its last run took. Every status of every host is a
change, so a phase that looks at all hosts would otherwise look at each of them once for every other host."""


class Runner:
    """Runs operations in the order in which they were started or resumed, concurrently if their needs allow it.

    A queued operation reports which one it waits for. The start and end of each phase are journalled; what a phase
    waits for is kept only in memory. For operations that were requested together, see engine.queue.
    """

    def __init__(self, coordinator: Coordinator, kinds: Kinds) -> None:
        self._coordinator = coordinator
        self._records = coordinator.records
        self._kinds = kinds
        self._policy = partial(interruption, kinds)
        self._progress = Progress()
        self._tasks: dict[str, asyncio.Task[None]] = {}
        self._trimmer = memory.Trimmer()
        self._exclusive_lock = asyncio.Lock()

    # Operator requests

    def kind(self, name: str) -> OperationType[Any]:
        """Return the kind of operation with this name. Raises InvalidInput if there is none."""
        if name not in self._kinds:
            raise InvalidInput(f"unknown kind of operation {name!r}", f"choose from {', '.join(sorted(self._kinds))}")
        return self._kinds[name]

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
        """
        kind = self.kind(kind_name)
        arguments = kind.admission.resolve(arguments, self._coordinator)

        def preempts(running: OperationRecord) -> bool:
            return kind.precedence.preempts(arguments, running, self._coordinator)

        same = journal.find_same(self._records, kind_name, arguments)
        if same is not None and replace_failed:
            self.abort(same.state.id)
        elif same is not None and not dry_run:
            if same.state.status == "running":
                return self.state(same.state.id)
            resumable = same.state.status in _RESUMABLE and kind.resumption.by_same_request(same, self._coordinator)
            if resumable and not self._resume_blocker(same):
                self._check_again(same)  # before anything is aborted
                with self._records.transaction():
                    for running in filter(preempts, self._records.running()):
                        self.abort(running.state.id)
                    queue.drop_after(self._coordinator, same.state.id)  # this request does not ask for them
                    journal.replace_consent(self._records, same.state.id, arguments)
                    return self.resume(same.state.id)
        kind.admission.check(arguments, self._coordinator)
        if kind.admission.is_satisfied(arguments, self._coordinator):
            return OperationState("", kind_name, kind.title(arguments), "succeeded", ())
        interrupted = self._check_conflicts(kind_name, kind.hosts(arguments), preempts)
        state = OperationState(
            id=journal.new_id(self._records, kind_name),
            kind=kind_name,
            title=printable_lines(kind.title(arguments)),
            status="running",
            phases=(),
            created=self._coordinator.clock(),
            warnings=kind.preview.warnings(arguments, self._coordinator),
            requested_by=requested_by,
        )
        if dry_run:
            return msgspec.structs.replace(state, phases=journal.of_phases(kind.phases(arguments, self._coordinator)))
        for id in interrupted:
            self.abort(id)
        with self._coordinator.publisher.transaction():
            self._start(kind, arguments, state)
            queue.drop_outdated(self._coordinator)
            journal.prune(self._records)
        return self.state(state.id)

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
        if why := self._resume_blocker(record):
            raise Refused(f"cannot resume {id}: {why}", "if it is still needed, run the command that started it again")
        if queue.is_blocked(self._records, record):
            with self._records.transaction():
                journal.update(self._records, record, status="queued", hint="", ended=0.0)
                return self.resume(record.state.after, ignored_checks, workloads)
        record = self._ignoring(record, workloads) if workloads else record
        self._check_again(record)
        phases = self._phases_to_resume(record)
        for other in self._check_conflicts(record.state.kind, record.hosts):
            self.abort(other)
        with self._coordinator.publisher.transaction():
            # Reinsert the record so that it sorts last, after the operations that are already running.
            self._records.delete_operation(id)
            record = msgspec.structs.replace(record, pausing=False, gave_way=False, waiting_since=0.0, timers={})
            journal.update(self._records, record, status="running", error="", hint="", ended=0.0, phases=phases)
            for host in record.hosts if ignored_checks else ():
                if self._records.host(host) is not None:
                    self._coordinator.publisher.update_host(host, ignored_checks=ignored_checks)
            # A new generation makes the agents reconcile and run their checks again.
            self._coordinator.publisher.publish(force=record.hosts)
        return self.state(id)

    def _ignoring(self, record: OperationRecord, workloads: tuple[str, ...]) -> OperationRecord:
        """Return the record with `workloads` added to those that its rollout, or else its drain, ignores."""
        arguments = msgspec.convert(record.arguments, self.kind(record.state.kind).arguments)
        field = "gate" if isinstance(arguments, RolloutOptions) else "drain"
        settings = getattr(arguments, field, None)
        if settings is None:
            raise InvalidInput(f"{record.state.id} is not a rollout or a drain", "resume it without --ignore-workloads")
        ignored = tuple(dict.fromkeys(settings.ignored_workloads + workloads))
        require_workload_patterns(ignored)
        settings = msgspec.structs.replace(settings, ignored_workloads=ignored)
        arguments = msgspec.structs.replace(arguments, **{field: settings})
        return msgspec.structs.replace(record, arguments=journal.stored(arguments))

    def abort(self, id: str) -> OperationState:
        """Abort an operation between two steps. Its changes are not rolled back, and it can be resumed."""
        record = self._records.require_operation(id)
        if record.state.status in ("running", "queued"):
            self._end(record, status="aborted", hint=journal.resume_hint(id))
            if id in self._tasks:
                self._tasks[id].cancel()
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
        if not any(phase.status == "running" for phase in record.state.phases):
            self._end(record, status="paused", hint=journal.resume_hint(id))
            if id in self._tasks:  # it has not reached a phase yet
                self._tasks[id].cancel()
        elif not record.pausing:
            self._records.put_operation(msgspec.structs.replace(record, pausing=True))
        return self.state(id)

    def state(self, id: str) -> OperationState:
        """Return the journalled state of an operation, including what it is waiting for."""
        return self._with_waiting(self._records.require_operation(id).state)

    def states(self) -> list[OperationState]:
        """Return the states of all operations, including what has become of those that stopped."""
        records = self._records.operations()
        return [
            msgspec.structs.replace(
                record.state,
                superseded_by=journal.superseded_by(record, records),
                resumable=not self._resume_blocker(record),
                destructive=self._risk(record) != "none",
            )
            if record.state.status in _RESUMABLE
            else msgspec.structs.replace(
                self._with_waiting(record.state), waiting_since=self._progress.since.get(record.state.id, 0.0)
            )
            for record in records
        ]

    async def watch(self, id: str) -> AsyncIterator[OperationState]:
        """Yield the state of an operation whenever it changes, until the operation ends.

        For a queued operation, these are the states of the operation that it waits for.
        """
        id = queue.blocker(self._records, id)
        last: OperationState | None = None
        while True:
            seen = self._coordinator.changed.count
            state = self.state(id)
            if state is not last and state != last:
                yield state
            last = state
            if state.status != "running":
                return
            await self._coordinator.changed.wait(seen)

    # The main loop

    async def run(self) -> None:
        """Execute operations until cancelled. Those interrupted by a crash are the oldest, so they run first."""
        changed = self._coordinator.changed
        try:
            while True:
                seen = changed.count
                self._collect()
                self._give_way()
                for record in self._records.running():
                    if record.state.id not in self._tasks and self._ahead(record) is None:
                        task = asyncio.create_task(self._execute(record.state.id), name=record.state.id)
                        task.add_done_callback(lambda _: changed.notify())
                        self._tasks[record.state.id] = task
                await changed.wait(seen)
        finally:
            for task in self._tasks.values():
                task.cancel()
            if self._tasks:
                await asyncio.wait(self._tasks.values())

    def _collect(self) -> None:
        """Drop finished tasks. Re-raises the exception of a task that could not even journal its failure."""
        for id, task in list(self._tasks.items()):
            if task.done():
                del self._tasks[id]
                self._progress.forget(id)
                with contextlib.suppress(asyncio.CancelledError):
                    task.result()
                self._trimmer.request()

    def _give_way(self) -> None:
        """Move each rollout that only waits behind the repairs that wait for it. It continues as after a resume."""
        running = self._records.running()
        for record in [each for at, each in enumerate(running) if self._holds_up_repair(each, running[at + 1 :])]:
            if task := self._tasks.get(record.state.id):
                task.cancel()
            with self._records.transaction():
                self._records.delete_operation(record.state.id)
                moved = msgspec.structs.replace(record, gave_way=True, waiting_since=0.0, timers={})
                journal.update(self._records, moved, phases=self._phases_to_resume(record))

    def _holds_up_repair(self, record: OperationRecord, later: list[OperationRecord]) -> bool:
        queued = (each for each in later if each.state.id not in self._tasks and not each.gave_way)
        ahead = (each for each in queued if self._gives_way(record, each.state.kind) and self._conflict(record, each))
        kinds = ((self._kinds[each.state.kind], each) for each in ahead)  # a worker may stall its join for a long time
        return any(
            kind.precedence.is_repair or not kind.precedence.is_preemptible(each, self._coordinator)
            for kind, each in kinds
        )

    def _gives_way(self, running: OperationRecord, kind_name: str) -> bool:
        """Return whether `running` is a rollout that only waits, and an operation of this kind may go first."""
        own = self._kinds.get(running.state.kind)
        new = self._kinds.get(kind_name)
        if not own or not new or own is new or own.needs.lasts < Time.HOURS or own.needs.yields_to is None:
            return False
        if (new.needs.lasts == Time.HOURS and not new.precedence.is_repair) or (
            kind_name == "join" and not own.replanning.follows_joins
        ):
            return False
        is_queued = running.gave_way or (running.state.id not in self._tasks and self._ahead(running) is not None)
        return is_queued or only_waits(running.state, self._coordinator.clock())

    def _conflict(self, first: OperationRecord, second: OperationRecord) -> bool:
        same_host = bool(set(first.hosts) & set(second.hosts))
        return self._policy(first.state.kind, second.state.kind, same_host=same_host) != "concurrent"

    def _ahead(self, record: OperationRecord) -> OperationState | None:
        """Return the operation that must finish before this one can start, if any."""
        for other in self._records.running():
            if other.state.id == record.state.id:
                return None
            if (kind := self._kinds.get(record.state.kind)) and kind.precedence.skips_queue(record, other):
                continue
            if self._conflict(other, record):
                return other.state
        return None

    def _check_conflicts(
        self, kind_name: str, hosts: tuple[str, ...], preempts: Callable[[OperationRecord], bool] = lambda _: False
    ) -> list[str]:
        """Return the IDs of the running operations that a new one preempts. Raises Refused if one forbids it."""
        interrupted = []
        for running in self._records.running():
            same_host = bool(set(running.hosts) & set(hosts))
            what = (
                "interrupt" if preempts(running) else self._policy(running.state.kind, kind_name, same_host=same_host)
            )
            if what == "refuse" and self._gives_way(running, kind_name):
                continue
            kind = self._kinds.get(running.state.kind)
            if what == "refuse" and not (kind and kind.precedence.is_preemptible(running, self._coordinator)):
                raise Refused(
                    f"another operation is running: {running.state.title} ({running.state.id})",
                    f"wait for it to finish, or run `kfctl operation abort {running.state.id}`",
                )
            if what in ("interrupt", "refuse"):
                interrupted.append(running.state.id)
        return interrupted

    def _risk(self, record: OperationRecord) -> Risk:
        kind = self._kinds.get(record.state.kind)
        return kind.resumption.risk(record, self._coordinator) if kind and record.state.phases else "none"

    def _resume_blocker(self, record: OperationRecord) -> str:
        why = journal.resume_blocker(self._records, record)
        return why or ("it is destructive, and its reason may be gone" if self._risk(record) == "refused" else "")

    def _check_again(self, record: OperationRecord) -> None:
        """Raise if an operation must not continue in the cluster as it is now."""
        if (kind := self._kinds.get(record.state.kind)) and not (record.deferred or record.withdrawn):
            arguments = kind.replanning.replan(msgspec.convert(record.arguments, kind.arguments), self._coordinator)
            if kind.hosts(arguments) or not record.hosts:  # otherwise all its hosts were removed
                (kind.resumption.revalidate or kind.admission.check)(arguments, self._coordinator)

    def _phases_to_resume(self, record: OperationRecord) -> tuple[PhaseState, ...]:
        """Return the phases, with those pending again whose result may be out of date.

        Traffic may have shifted since the operation stopped, so these include all phases of the host at which it did.
        A batch passes its gate again, unless its change is under way: the gate may be waiting for the rest of that.
        """
        phases = record.state.phases
        position = current_position(record.state)
        at = phases[position] if position < len(phases) else PhaseState("", "")
        gate = next((phase for phase in reversed(phases[: position + 1]) if phase.name == GATE), None)
        rechecks = kind.resumption.repeated_phases if (kind := self._kinds.get(record.state.kind)) else ()
        batch = at.batch or (at.host,)
        is_under_way = any(host and (host.attempt or host.cordon) for host in map(self._records.host, batch))

        def is_repeated(phase: PhaseState) -> bool:
            is_own_gate = phase is gate and phase.batch == batch and not is_under_way
            return phase.status != "done" or phase.host == (at.host or None) or phase.name in rechecks or is_own_gate

        return tuple(
            msgspec.structs.replace(phase, status="pending", ended=0.0) if is_repeated(phase) else phase
            for phase in phases
        )

    def _start(self, kind: OperationType[Any], arguments: Document, state: OperationState, request: str = "") -> None:
        """Record what the operation changes when it begins, and journal it with its phases."""
        with self._coordinator.publisher.transaction():
            kind.lifecycle.on_begin(arguments, self._coordinator)
            state = msgspec.structs.replace(state, phases=journal.of_phases(kind.phases(arguments, self._coordinator)))
            record = OperationRecord(state, journal.stored(arguments), kind.hosts(arguments), request=request)
            self._records.put_operation(record)

    def _start_deferred(self, kind: OperationType[Any], record: OperationRecord) -> None:
        planned = msgspec.convert(record.arguments, kind.arguments)
        arguments = kind.replanning.replan(planned, self._coordinator)
        if kind.hosts(arguments) or not kind.hosts(planned):  # if all were removed, `resolve` would choose every host
            arguments = kind.admission.resolve(arguments, self._coordinator)
            kind.admission.check(arguments, self._coordinator)
        state = msgspec.structs.replace(record.state, warnings=kind.preview.warnings(arguments, self._coordinator))
        self._start(kind, arguments, state, record.request)

    async def _execute(self, id: str) -> None:
        record = self._records.require_operation(id)
        try:
            kind = self.kind(record.state.kind)
            arguments = msgspec.convert(record.arguments, kind.arguments)
            begins_again = (
                kind.replanning.follows_joins and kind.replanning.replan(arguments, self._coordinator) != arguments
            )
            if record.deferred or record.withdrawn or begins_again:
                await queue.wait_for_agents(self._coordinator)
                await off_loop.run(lambda: self._start_deferred(kind, self._records.require_operation(id)))
                record = self._records.require_operation(id)
            if record.gave_way:
                await off_loop.run(partial(self._check_again, record))
                record = msgspec.structs.replace(self._records.require_operation(id), gave_way=False)
                self._records.put_operation(record)
            planned = msgspec.convert(record.arguments, kind.arguments)
            arguments = planned if kind.replanning.follows_joins else kind.replanning.replan(planned, self._coordinator)
            if arguments != planned:
                kind.replanning.on_start_over(self._coordinator)
                record = msgspec.structs.replace(
                    record, arguments=journal.stored(arguments), hosts=kind.hosts(arguments)
                )
            phases = kind.phases(arguments, self._coordinator)
            journalled = [(each.name, each.host) for each in record.state.phases]
            if arguments != planned or [(each.name, each.host) for each in phases] != journalled:
                # The cluster or Kubefort has changed. Starting over is safe, because phases are idempotent.
                journal.update(self._records, record, phases=journal.of_phases(phases))
            if not record.paced and isinstance(arguments, RolloutOptions) and not arguments.max_unavailable:
                phases = self._start_with_one_host(id, phases)
            for index, phase in enumerate(phases):
                if self._records.require_operation(id).pausing:
                    self._end(self._records.require_operation(id), status="paused", hint=journal.resume_hint(id))
                    return
                if self._records.require_operation(id).state.phases[index].status != "done":
                    self._progress.position[id] = index
                    journal.update_phase(self._records, id, index, status="running", started=self._coordinator.clock())
                    LOG.info(phase.title, operation=id, phase=phase.name)
                    try:
                        done = await self._until_done(id, phase)
                    except Postponed as postponed:
                        self._postpone(id, index, phase, postponed.host)
                        return  # the main loop starts the operation again, with its new phases
                    if done is None:
                        journal.update_phase(self._records, id, index, status="pending")
                        self._end(self._records.require_operation(id), status="paused", hint=journal.resume_hint(id))
                        return
                    if isinstance(done, Pause):
                        self._stop(id, KubefortError(done.why, done.hint), "paused")
                        return
                    now = self._coordinator.clock()
                    with self._records.transaction():
                        if done.split:
                            self._split(id, done.split)
                        journal.update_phase(self._records, id, index, status="done", ended=now, warnings=done.warnings)
                    if done.split:
                        return  # the main loop starts the operation again, with its new phases
        except Withdrawn as error:
            with self._coordinator.publisher.transaction():
                kind.lifecycle.on_withdraw(self._coordinator)
                self._records.put_operation(
                    msgspec.structs.replace(self._records.require_operation(id), withdrawn=True)
                )
                self._stop(id, error, "failed")
            return
        except KubefortError as error:
            self._stop(id, error, "paused" if isinstance(error, Paused) else "failed")
            return
        except Exception as error:
            LOG.exception("unexpected exception in a phase", operation=id)
            hint = "run `journalctl -u kubefort-coordinator` to see the traceback"
            self._stop(id, KubefortError(describe_bug(error), hint), "failed")
            return
        self._end(self._records.require_operation(id), status="succeeded")

    def _start_with_one_host(self, id: str, phases: tuple[Phase, ...]) -> tuple[Phase, ...]:
        """Return the phases, with batches that grow from the first host that has yet to change."""
        record = self._records.require_operation(id)
        if all(len(each.batch) < 2 for each in phases):
            return phases
        with self._records.transaction():
            self._records.put_operation(msgspec.structs.replace(record, paced=True))
            for phase, state in zip(phases, record.state.phases, strict=True):
                if state.status != "done" and (due := phase.unchanged(self._coordinator)):
                    begun = tuple(name for name in phase.batch if name not in due)
                    return self._split(id, Split(phase.title, begun, failed=True))
        return phases

    def _postpone(self, id: str, index: int, phase: Phase, host: str) -> None:
        """Move a host from the batch of the running phase to the end of its group. The rest of the batch goes on."""
        others = tuple(name for name in phase.batch if name != host)
        with self._records.transaction():
            self._note_wait(id, 0.0)
            self._note_timers(id, {})
            journal.update_phase(self._records, id, index, status="pending")
            self._split(id, Split(phase.title, others, last=(host,)))
            if not others:  # undo what prepared the host, such as the move of the virtual IP
                self.kind(self._records.require_operation(id).state.kind).lifecycle.on_end(self._coordinator)

    def _split(self, id: str, split: Split) -> tuple[Phase, ...]:
        """Journal that a rollout has changed a batch, and return its new phases."""
        record = self._records.require_operation(id)
        kind = self.kind(record.state.kind)
        arguments = msgspec.convert(record.arguments, kind.arguments)
        arguments = msgspec.structs.replace(arguments, splits=(*arguments.splits, split))
        phases = kind.phases(arguments, self._coordinator)
        states = journal.after_split(record.state.phases, journal.of_phases(phases))
        if [(state.host, state.batch) for state in states] != [
            (phase.host, phase.batch) for phase in record.state.phases
        ]:
            record = msgspec.structs.replace(record, arguments=journal.stored(arguments))
        journal.update(self._records, record, phases=states)
        return phases

    async def _until_done(self, id: str, phase: Phase) -> Done | Pause | None:
        """Run the phase until it ends. Return None if a pause has stopped it (see Phase.guards)."""
        changed = self._coordinator.changed
        timers = self._coordinator.timers
        record = self._records.require_operation(id)
        own_hosts = phase.batch or (phase.host,)
        before = self._coordinator.monotonic()
        least = None
        end = before + max(phase.deadline - record.timers.get(DEADLINE, 0.0), min(phase.deadline, JOURNALLED_WAIT_S))
        timers.continue_bounds(own_hosts, record.timers)
        self._progress.since[id] = record.waiting_since
        while True:
            seen = changed.count
            used = time.thread_time()
            outcome = await self._once(phase, end)
            if phase.guards and self._records.require_operation(id).pausing:
                return None
            if not isinstance(outcome, Wait):
                self._progress.waiting.pop(id, None)
                self._note_wait(id, 0.0)
                self._note_timers(id, {})
                return outcome
            now = self._coordinator.monotonic()
            queued = self._coordinator.downloads.delays(record.hosts)
            end = end + (now - before if queued else 0)
            before = now
            if outcome.left is not None and (least is None or outcome.left < least):
                if least is not None:  # the first count is no progress, or each new leader would start again
                    end = now + phase.deadline
                    self._note_wait(id, 0.0)
                least = outcome.left
            used_s = 0.0 if outcome.planned else phase.deadline - (end - now)
            self._note_timers(id, {DEADLINE: used_s, **timers.bounds(own_hosts)})
            since = self._progress.since.get(id) or self._coordinator.clock()
            self._note_wait(id, 0.0 if outcome.planned or queued else since)
            if self._progress.wait(id, outcome.what, queued=queued):
                changed.notify()
                seen += 1
            if (remaining := end - now) <= 0:
                message = f"{phase.title}: timed out after {phase.deadline:.0f} s waiting for {outcome.what}"
                raise KubefortError(message, phase.timeout_hint)
            rest = min(MAX_REST_S, REST_FACTOR * (time.thread_time() - used))
            await asyncio.sleep(rest)
            await changed.wait(seen, max(0.0, min(remaining, outcome.retry_after) - rest))

    async def _once(self, phase: Phase, end: float) -> Outcome:
        try:
            async with self._exclusive_lock if phase.exclusive else contextlib.nullcontext():
                await self._records.store.durable()  # the journal comes first
                return await within(max(1.0, end - self._coordinator.monotonic()), phase.run(self._coordinator))
        except Unavailable as error:
            return Wait(error.message, 0.5)
        except TimeoutError:
            return Wait("a response", 0.5)

    # The journal

    def _note_wait(self, id: str, since: float) -> None:
        """Remember when a wait began, or 0. Journal only a long one, for the next leader: most phases wait briefly."""
        self._progress.since[id], record = since, self._records.require_operation(id)
        if record.waiting_since != since and self._coordinator.clock() - since >= JOURNALLED_WAIT_S:
            self._records.put_operation(msgspec.structs.replace(record, waiting_since=since))

    def _note_timers(self, id: str, timers: dict[str, float]) -> None:
        """Journal running timers in steps of JOURNALLED_WAIT_S. The time without a leader therefore does not count."""
        steps = {name: each - each % JOURNALLED_WAIT_S for name, each in timers.items() if each >= JOURNALLED_WAIT_S}
        if (record := self._records.require_operation(id)).timers != steps:
            self._records.put_operation(msgspec.structs.replace(record, timers=steps))

    def _end(self, record: OperationRecord, **changes: object) -> None:
        kind = self._kinds.get(record.state.kind)
        with self._records.transaction():
            journal.update(self._records, record, ended=self._coordinator.clock(), **changes)
            if kind is not None and not record.deferred:
                kind.lifecycle.on_end(self._coordinator)
            if changes["status"] == "succeeded":
                queue.advance(self._coordinator, record)

    def _stop(self, id: str, error: KubefortError, status: Literal["failed", "paused"]) -> None:
        record = msgspec.structs.replace(self._records.require_operation(id), paced=False, soaked_s=0.0)
        now = self._coordinator.clock()
        phases = tuple(
            msgspec.structs.replace(phase, status="failed", ended=now) if phase.status == "running" else phase
            for phase in record.state.phases
        )
        hint = printable_lines(error.hint) or journal.resume_hint(id)
        self._end(record, status=status, phases=phases, error=printable_lines(error.message), hint=hint)
        self._coordinator.events.record(
            "", f"Operation{status.capitalize()}", f"{record.state.title}: {error.message}", warning=True
        )

    def _with_waiting(self, state: OperationState) -> OperationState:
        if state.status != "running":
            return state
        waiting = self._progress.waiting.get(state.id, "")
        if not waiting and (ahead := self._ahead(self._records.require_operation(state.id))):
            waiting = f"operation {ahead.id} ({ahead.title}) to finish"
        return self._progress.with_waiting(state, waiting)
