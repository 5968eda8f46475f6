"""Requests that need several operations: plan them, then journal them as one queue (see engine.queue)."""

from __future__ import annotations

import hashlib
from collections.abc import Awaitable, Callable, Collection, Sequence
from dataclasses import dataclass
from functools import partial
from itertools import takewhile
from typing import Generic

import msgspec
from kubefort.errors import Refused
from kubefort.model.document import Document, encode
from kubefort.model.operations.operation import EtcdStep, Loss, OperationState, PhaseState, Plan
from kubefort.model.operations.phases import only_waits
from kubefort.model.text import first_lines, printable_lines

from kubefort_coordinator.core.context import Coordinator
from kubefort_coordinator.core.engine import journal, queue
from kubefort_coordinator.core.engine.concurrency import interruption
from kubefort_coordinator.core.engine.operation import A, with_live_warnings
from kubefort_coordinator.core.engine.runner import Runner
from kubefort_coordinator.core.state.records.documents import OperationRecord
from kubefort_coordinator.core.util import off_loop


@dataclass(frozen=True)
class Steps:
    """A planner's result: `operations` as (kind, arguments), in order. See Plan for the other fields.

    Only the first kind is checked against the running operations. A later one waits for a conflicting operation.
    If there are `unconfirmed` removals or steps of etcd, the steps can only be previewed.
    """

    operations: tuple[tuple[str, Document], ...]
    differences: tuple[str, ...] = ()
    warnings: tuple[str, ...] = ()
    removals: tuple[str, ...] = ()
    kept: tuple[str, ...] = ()
    unconfirmed: tuple[str, ...] = ()
    etcd_steps: tuple[EtcdStep, ...] = ()


@dataclass(frozen=True)
class Planner(Generic[A]):
    """A kind of request that needs several operations.

    Attributes:
        plan: Returns the steps and changes nothing. Raises if it can tell that a later step would be refused.
        identity: Returns the bytes by which a repeated request is recognized.
        refresh_state: Reads from the cluster what `plan` needs to know.
        live_warnings: Returns more warnings, which require querying the cluster.
        confirmed: Returns the messages of the losses that the request confirms, or None if it confirms any.
        predictable: Whether a dry run can list the phases of later operations before the earlier ones have run.
    """

    name: str
    arguments: type[A]
    plan: Callable[[A, Coordinator], Steps]
    identity: Callable[[A], bytes] = encode
    predictable: bool = False
    refresh_state: Callable[[Coordinator], Awaitable[None]] | None = None
    live_warnings: Callable[[A, Coordinator], Awaitable[tuple[str, ...]]] | None = None
    confirmed: Callable[[A], Collection[str] | None] = lambda arguments: None


async def preview(planner: Planner[A], arguments: A, runner: Runner, coordinator: Coordinator) -> Plan:
    """Return the plan without changing anything. Raises Refused or InvalidInput if `start` would."""
    steps = await off_loop.run(lambda: planner.plan(arguments, coordinator))
    states: list[OperationState] = []
    differences = steps.differences
    for name, step in steps.operations:
        kind = runner.kind(name)
        if states:
            state = OperationState("", name, kind.title(step), "queued", ())
            if planner.predictable:
                resolved = kind.admission.resolve(step, coordinator)
                listed = (
                    PhaseState(phase.name, phase.title, host=phase.host) for phase in kind.phases(resolved, coordinator)
                )
                warnings = await off_loop.run(partial(kind.preview.warnings, resolved, coordinator))
                state = msgspec.structs.replace(state, phases=tuple(listed), warnings=warnings)
        else:
            state = await off_loop.run(partial(runner.begin, name, step, dry_run=True))
        # The first operation that drains may be queued, and its losses are confirmed now.
        if planner.predictable or all(each.kind != name for each in states):
            state = with_live_warnings(state, await kind.preview.live_warnings(step, coordinator))
        found = await kind.preview.consequences(step, coordinator)
        lost = (each for each in found if isinstance(each, Loss))
        states.append(msgspec.structs.replace(state, losses=(*state.losses, *lost)))
        differences += tuple(each for each in found if isinstance(each, str))
    return Plan(tuple(states), differences, steps.warnings, steps.removals, steps.kept, steps.etcd_steps)


async def require_consent(planner: Planner[A], arguments: A, runner: Runner, coordinator: Coordinator) -> None:
    """Raise Refused if the plan has a loss that the request does not confirm. A running request has been confirmed."""
    confirmed = planner.confirmed(arguments)
    request = _request(planner, arguments)
    if confirmed is None or any(each.request == request for each in coordinator.records.running()):
        return
    steps = await off_loop.run(lambda: planner.plan(arguments, coordinator))
    found = [
        consequence
        for name, step in steps.operations
        for consequence in await runner.kind(name).preview.consequences(step, coordinator)
    ]
    _refuse([each.message for each in found if isinstance(each, Loss) and each.message not in confirmed])


def _request(planner: Planner[A], arguments: A) -> str:
    return f"{planner.name}:{hashlib.sha256(planner.identity(arguments)).hexdigest()}"


def start(planner: Planner[A], arguments: A, runner: Runner, coordinator: Coordinator, requested_by: str = "") -> Plan:
    """Journal all operations of the plan in one transaction. Raises Refused or InvalidInput before changing anything.

    If the same request is running, return its unfinished operations. If it has stopped, plan again, because the cluster
    may have changed: the runner resumes the first operation if it is the same, and the rest of the queue is replaced.
    """
    records = coordinator.records
    request = _request(planner, arguments)
    earlier = [operation for operation in records.operations() if operation.request.partition(":")[0] == planner.name]
    if running := next((each for each in earlier if each.state.status == "running"), None):
        id = running.state.id
        if running.request != request:
            if only_waits(running.state, coordinator.clock()):
                steps = _confirmed(planner.plan(arguments, coordinator))
                if started := _start_concurrently(running, steps, requested_by, runner, coordinator):
                    return started
            raise Refused(
                f"another operation is running for a different request: {running.state.title} ({id})",
                f"wait for it with `kfctl operation watch {id}`, or run `kfctl operation abort {id}`",
            )
        return Plan(_states(runner, coordinator, id))
    steps = _confirmed(planner.plan(arguments, coordinator))
    replanned = [(name, journal.without_consent(journal.stored(step))) for name, step in steps.operations]
    with coordinator.publisher.transaction():
        for record in earlier:
            if record.deferred and records.operation(record.state.id) is not None:
                queue.drop_after(coordinator, record.state.after, replanned)
        first = _journal(steps, request, requested_by, runner, coordinator) if steps.operations else ""
    states = _states(runner, coordinator, first)
    return Plan(states, steps.differences, steps.warnings, steps.removals, steps.kept, steps.etcd_steps)


def _confirmed(steps: Steps) -> Steps:
    _refuse(steps.unconfirmed)
    return steps


def _refuse(unconfirmed: Sequence[str]) -> None:
    if unconfirmed:
        hint = "nothing was changed; re-run the command and confirm, or pass --yes"
        raise Refused(f"cannot continue without a confirmation: {'; '.join(first_lines(unconfirmed))}", hint)


def _start_concurrently(
    running: OperationRecord, steps: Steps, requested_by: str, runner: Runner, coordinator: Coordinator
) -> Plan | None:
    """Start the first operations, such as turning fencing off, as far as they do not conflict with a waiting one."""
    needs = runner.kind(running.state.kind).needs
    free = tuple(
        takewhile(
            lambda step: interruption(needs, runner.kind(step[0]).needs, same_host=True) == "concurrent",
            steps.operations,
        )
    )
    if not free:
        return None
    with coordinator.publisher.transaction():
        first = _journal(Steps(free), "", requested_by, runner, coordinator)
    left = ", ".join(runner.kind(name).title(step) for name, step in steps.operations[len(free) :])
    warning = f"not started while {running.state.id} is running: {left}; run the command again afterwards"
    return Plan(_states(runner, coordinator, first), steps.differences, (*steps.warnings, *([warning] if left else [])))


def _journal(steps: Steps, request: str, requested_by: str, runner: Runner, coordinator: Coordinator) -> str:
    """Begin the first operation, queue the others behind it, and return the ID of the first."""
    records = coordinator.records
    (name, step), *later = steps.operations
    first = runner.begin(name, step, requested_by=requested_by).id
    last = msgspec.structs.replace(records.require_operation(first), request=request)
    records.put_operation(last)
    for name, step in later:
        id = journal.new_id(records, name)
        title = printable_lines(runner.kind(name).title(step))
        journal.update(records, last, next=id)
        state = OperationState(
            id, name, title, "queued", (), created=coordinator.clock(), requested_by=requested_by, after=last.state.id
        )
        last = OperationRecord(state, journal.stored(step), deferred=True, request=request)
        records.put_operation(last)
    return first


def _states(runner: Runner, coordinator: Coordinator, first: str) -> tuple[OperationState, ...]:
    return tuple(runner.state(each.state.id) for each in queue.starting_at(coordinator.records, first))
