"""Requests that need several operations: plan them, then journal them as one queue (see engine.queue)."""

import hashlib
from collections.abc import Awaitable, Callable, Collection, Sequence
from dataclasses import dataclass
from functools import partial
from typing import Any

import msgspec
from kubefort.errors import Refused
from kubefort.model.document import Document, encode
from kubefort.model.operations.operation import Difference, EtcdStep, Loss, OperationState, Plan
from kubefort.model.operations.phases import only_waits
from kubefort.model.text import first_lines, printable_lines

from kubefort_coordinator.core.context import Coordinator
from kubefort_coordinator.core.engine import journal, queue
from kubefort_coordinator.core.engine.concurrency import interruption
from kubefort_coordinator.core.engine.operation import OperationType, with_live_warnings
from kubefort_coordinator.core.engine.runner import Runner
from kubefort_coordinator.core.state.records.documents import OperationRecord
from kubefort_coordinator.core.util import off_loop


@dataclass(frozen=True)
class Steps:
    """A planner's result: `operations` as (kind, arguments), in order. See Plan for the other fields.

    Only the first operation is checked against the running ones. A later one waits for a conflicting operation.
    If the operator has yet to confirm a removal or a step of etcd (`unconfirmed`), the steps can only be previewed.
    `withdrawn` are the IDs of the unfinished operations that the request aborts.
    """

    operations: tuple[tuple[str, Document], ...]
    differences: tuple[str, ...] = ()
    warnings: tuple[str, ...] = ()
    removals: tuple[str, ...] = ()
    kept: tuple[str, ...] = ()
    unconfirmed: tuple[str, ...] = ()
    etcd_steps: tuple[EtcdStep, ...] = ()
    changes: tuple[Difference, ...] = ()
    unchecked: tuple[str, ...] = ()
    unknown: tuple[str, ...] = ()
    withdrawn: tuple[str, ...] = ()

    def as_plan(self, states: Sequence[OperationState]) -> Plan:
        return Plan(
            tuple(states),
            differences=self.differences,
            warnings=self.warnings,
            removals=self.removals,
            kept=self.kept,
            etcd_steps=self.etcd_steps,
            changes=self.changes,
            unchecked=self.unchecked,
            unknown=self.unknown,
        )


@dataclass(frozen=True)
class Planner[A: Document]:
    """A kind of request that needs several operations.

    Attributes:
        plan: Returns the steps and changes nothing. Raises if it can tell that a later step would be refused.
        identity: Returns the bytes by which a repeated request is recognized.
        refresh_state: Reads from the cluster what `plan` needs to know.
        live_warnings: Returns more warnings, which require querying the cluster.
        confirmed: Returns the messages of the losses that the request confirms, or None if it confirms any.
        predictable: Whether a dry run can list the phases of an operation before the earlier ones have run. It then
            also works while another operation is running.
    """

    name: str
    arguments: type[A]
    plan: Callable[[A, Coordinator], Steps]
    identity: Callable[[A], bytes] = encode
    predictable: bool = False
    refresh_state: Callable[[Coordinator], Awaitable[None]] | None = None
    live_warnings: Callable[[A, Coordinator], Awaitable[tuple[str, ...]]] | None = None
    confirmed: Callable[[A], Collection[str] | None] = lambda arguments: None


async def preview[A: Document](planner: Planner[A], arguments: A, runner: Runner, coordinator: Coordinator) -> Plan:
    """Return the plan without changing anything. Raises Refused or InvalidInput if `start` would."""
    steps = await off_loop.run(lambda: planner.plan(arguments, coordinator))
    states: list[OperationState] = []
    differences = list(steps.differences)
    for kind_name, step_arguments in steps.operations:
        kind = runner.kind(kind_name)
        # Only the first operation can be checked against the cluster as it is now. The others would be queued.
        is_first_operation = not states
        must_wait = planner.predictable and _conflicts_with_running(kind, runner, coordinator)
        if is_first_operation and not must_wait:
            state = await off_loop.run(partial(runner.begin, kind_name, step_arguments, dry_run=True))
        else:
            state = await _preview_queued(kind, step_arguments, coordinator, with_phases=planner.predictable)

        # Even a queued operation gets its live warnings if it is the first of its kind: it may be the first one that
        # drains, and the operator confirms its losses now.
        is_first_of_its_kind = all(earlier.kind != kind_name for earlier in states)
        if planner.predictable or is_first_of_its_kind:
            state = with_live_warnings(state, await kind.preview.live_warnings(step_arguments, coordinator))

        consequences = await kind.preview.consequences(step_arguments, coordinator)
        differences += [consequence for consequence in consequences if isinstance(consequence, str)]
        losses = [consequence for consequence in consequences if isinstance(consequence, Loss)]
        states.append(msgspec.structs.replace(state, losses=(*state.losses, *losses)))
    return msgspec.structs.replace(steps.as_plan(states), differences=tuple(differences))


def _conflicts_with_running(kind: OperationType[Any], runner: Runner, coordinator: Coordinator) -> bool:
    running_kinds = [runner.kind(operation.state.kind) for operation in coordinator.records.running()]
    return any(interruption(running.needs, kind.needs, same_host=True) == "refuse" for running in running_kinds)


async def _preview_queued(
    kind: OperationType[Any], arguments: Document, coordinator: Coordinator, *, with_phases: bool
) -> OperationState:
    """Return the state that a dry run shows for an operation after the first. `with_phases` also adds its warnings."""
    state = OperationState(id="", kind=kind.name, title=kind.title(arguments), status="queued", phases=())
    if not with_phases:
        return state
    resolved = kind.admission.resolve(arguments, coordinator)
    warnings = await off_loop.run(partial(kind.preview.warnings, resolved, coordinator))
    return journal.with_plan(msgspec.structs.replace(state, warnings=warnings), kind.phases(resolved, coordinator))


async def require_consent[A: Document](
    planner: Planner[A], arguments: A, runner: Runner, coordinator: Coordinator
) -> None:
    """Raise Refused if the plan has a loss that the request does not confirm. A running request has been confirmed."""
    confirmed_messages = planner.confirmed(arguments)
    if confirmed_messages is None:
        return
    request = request_id(planner, arguments)
    if any(operation.request == request for operation in coordinator.records.running()):
        return
    steps = await off_loop.run(lambda: planner.plan(arguments, coordinator))
    unconfirmed: list[str] = []
    for kind_name, step_arguments in steps.operations:
        for consequence in await runner.kind(kind_name).preview.consequences(step_arguments, coordinator):
            if isinstance(consequence, Loss) and consequence.message not in confirmed_messages:
                unconfirmed.append(consequence.message)
    _refuse_if_unconfirmed(unconfirmed)


def request_id[A: Document](planner: Planner[A], arguments: A) -> str:
    """Return "<planner>:<digest>", by which OperationRecord.request recognizes a repeated request."""
    return f"{planner.name}:{hashlib.sha256(planner.identity(arguments)).hexdigest()}"


def start[A: Document](
    planner: Planner[A], arguments: A, runner: Runner, coordinator: Coordinator, requested_by: str = ""
) -> Plan:
    """Journal all operations of the plan in one transaction. Raises Refused or InvalidInput before changing anything.

    If the same request is running, return its unfinished operations. If it has stopped, plan again, because the cluster
    may have changed: the runner resumes the first operation if it is the same, and the rest of the queue is replaced.
    """
    records = coordinator.records
    request = request_id(planner, arguments)
    # A request ID starts with the name of its planner, so these are the operations of this planner's earlier requests.
    earlier = [operation for operation in records.operations() if operation.request.partition(":")[0] == planner.name]
    running = next((operation for operation in earlier if operation.state.status == "running"), None)
    if running is not None and running.request == request:
        return Plan(_queue_states(runner, coordinator, running.state.id))

    steps = planner.plan(arguments, coordinator)
    if running is not None and running.state.id not in steps.withdrawn:
        id = running.state.id
        if only_waits(running.state, coordinator.clock()):
            _refuse_if_unconfirmed(steps.unconfirmed)
            # The steps that do not conflict with the waiting operation can start now.
            if started := _start_concurrently(running, steps, requested_by, runner, coordinator):
                return started
        raise Refused(
            f"another operation is running for a different request: {running.state.title} ({id})",
            f"wait for it with `kfctl operation watch {id}`, or run `kfctl operation abort {id}`",
        )

    _refuse_if_unconfirmed(steps.unconfirmed)
    first_id = None
    with coordinator.publisher.transaction():
        for id in steps.withdrawn:
            runner.abort(id)
        _drop_deferred(earlier, steps, coordinator)
        if steps.operations:
            first_id = _journal_queue(steps.operations, runner, coordinator, request=request, requested_by=requested_by)
    return steps.as_plan(() if first_id is None else _queue_states(runner, coordinator, first_id))


def _refuse_if_unconfirmed(unconfirmed: Sequence[str]) -> None:
    if unconfirmed:
        hint = "nothing was changed; re-run the command and confirm, or pass --yes"
        raise Refused(f"cannot continue without a confirmation: {'; '.join(first_lines(unconfirmed))}", hint)


def _drop_deferred(earlier: Sequence[OperationRecord], new_steps: Steps, coordinator: Coordinator) -> None:
    """Delete the operations that earlier requests have queued and not started, because the new steps replace them."""
    replanned = [
        (kind_name, journal.without_consent(journal.stored(arguments))) for kind_name, arguments in new_steps.operations
    ]
    for record in earlier:
        # An earlier pass may have dropped this operation together with its predecessor.
        if record.deferred and coordinator.records.operation(record.state.id) is not None:
            queue.drop_after(coordinator, record.state.after, replanned)


def _start_concurrently(
    running: OperationRecord, steps: Steps, requested_by: str, runner: Runner, coordinator: Coordinator
) -> Plan | None:
    """Start the leading operations of `steps` that do not conflict with `running`, such as turning fencing off.

    Return their plan, with a warning about the others, or None if the very first one conflicts.
    """
    running_needs = runner.kind(running.state.kind).needs
    concurrent: list[tuple[str, Document]] = []
    for kind_name, arguments in steps.operations:
        if interruption(running_needs, runner.kind(kind_name).needs, same_host=True) != "concurrent":
            break
        concurrent.append((kind_name, arguments))
    if not concurrent:
        return None
    with coordinator.publisher.transaction():
        first_id = _journal_queue(concurrent, runner, coordinator, requested_by=requested_by)

    warnings = list(steps.warnings)
    if not_started := steps.operations[len(concurrent) :]:
        titles = ", ".join(runner.kind(kind_name).title(arguments) for kind_name, arguments in not_started)
        warnings.append(f"not started while {running.state.id} is running: {titles}; run the command again afterwards")
    return Plan(_queue_states(runner, coordinator, first_id), steps.differences, tuple(warnings))


def _journal_queue(
    operations: Sequence[tuple[str, Document]],
    runner: Runner,
    coordinator: Coordinator,
    *,
    requested_by: str,
    request: str = "",
) -> str:
    """Begin the first of these (kind, arguments), queue the others behind it, and return the ID of the first.

    For `request`, see OperationRecord.
    """
    records = coordinator.records
    first_kind_name, first_arguments = operations[0]
    first_id = runner.begin(first_kind_name, first_arguments, requested_by=requested_by).id
    previous = msgspec.structs.replace(records.require_operation(first_id), request=request)
    records.put_operation(previous)

    for kind_name, arguments in operations[1:]:
        state = OperationState(
            id=journal.new_id(records, kind_name),
            kind=kind_name,
            title=printable_lines(runner.kind(kind_name).title(arguments)),
            status="queued",
            phases=(),
            created=coordinator.clock(),
            requested_by=requested_by,
            after=previous.state.id,
        )
        journal.update(records, previous, next=state.id)
        record = OperationRecord(state, journal.stored(arguments), deferred=True, request=request)
        records.put_operation(record)
        previous = record
    return first_id


def _queue_states(runner: Runner, coordinator: Coordinator, first_id: str) -> tuple[OperationState, ...]:
    return tuple(runner.state(record.state.id) for record in queue.starting_at(coordinator.records, first_id))
