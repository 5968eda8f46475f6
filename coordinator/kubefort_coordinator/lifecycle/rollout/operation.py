"""What all operations with a rollout do when they start, stop and resume."""

import dataclasses
from collections.abc import Callable, Sequence
from functools import partial

from kubefort.model.operations.operation import RolloutOptions
from kubefort.model.operations.phases import GATE, current_position
from msgspec.structs import replace

from kubefort_coordinator.core.context import Coordinator
from kubefort_coordinator.core.engine.operation import OperationType
from kubefort_coordinator.core.engine.phase import OPERATION_ID, Phase
from kubefort_coordinator.core.state.records.documents import OperationRecord
from kubefort_coordinator.lifecycle.rollout import node_zones, records
from kubefort_coordinator.lifecycle.rollout.batch_phase import BatchPhase
from kubefort_coordinator.lifecycle.rollout.cordon_record import CORDON
from kubefort_coordinator.lifecycle.rollout.gate import HealthGate, NextBatch, RecordProblems
from kubefort_coordinator.lifecycle.rollout.tracker import Trackers


def operation_type[A: RolloutOptions](kind: OperationType[A]) -> OperationType[A]:
    """Return a type of operation with what its rollouts need. The type's own capabilities stay in force."""

    async def refresh_state(coordinator: Coordinator) -> None:
        await kind.admission.refresh_state(coordinator)
        await node_zones.refresh(coordinator)

    def warnings(arguments: A, coordinator: Coordinator) -> tuple[str, ...]:
        return (*kind.preview.warnings(arguments, coordinator), *node_zones.warnings(arguments, coordinator))

    def on_begin(arguments: A, coordinator: Coordinator) -> None:
        records.prune(coordinator.records)
        records.delete(coordinator.records, _operation_id())  # it may be beginning again
        kind.lifecycle.on_begin(arguments, coordinator)

    def on_start_over(coordinator: Coordinator) -> None:
        records.forget_progress(coordinator.records, _operation_id())
        kind.replanning.on_start_over(coordinator)

    def on_end(coordinator: Coordinator) -> None:
        _record_end(coordinator)
        kind.lifecycle.on_end(coordinator)

    return dataclasses.replace(
        kind,
        admission=dataclasses.replace(kind.admission, refresh_state=refresh_state, unattended=_unattended),
        preview=dataclasses.replace(kind.preview, warnings=warnings),
        lifecycle=dataclasses.replace(kind.lifecycle, on_begin=on_begin, on_end=on_end),
        resumption=dataclasses.replace(
            kind.resumption, identity=_identity, repeated_position=_gate_to_repeat, workloads_argument="gate"
        ),
        replanning=dataclasses.replace(kind.replanning, on_start_over=on_start_over, before_phases=_before_phases),
    )


def _operation_id() -> str:
    id = OPERATION_ID.get()
    assert id is not None, "the executor sets it for each callback"
    return id


def _unattended[A: RolloutOptions](arguments: A) -> A:
    return replace(arguments, new_defaults=())  # no operator reads the plan of an unattended rollout


def _identity[A: RolloutOptions](arguments: A) -> A:
    """Leave out the zones, which a kubelet can change, and the hosts that have yet to get new defaults."""
    return replace(arguments, zones={}, new_defaults=())


def _record_end(coordinator: Coordinator) -> None:
    state = coordinator.records.require_operation(_operation_id()).state
    coordinator.memory(Trackers).pop(state.id, None)
    if state.status == "succeeded":
        records.delete(coordinator.records, state.id)
    elif state.error:
        # After a resume, the batches grow from one host again, and a gate's soak time starts again.
        records.update(coordinator.records, state.id, starts_with_one_host=True, soaked_s=0.0)


def _gate_to_repeat(stopped: OperationRecord, coordinator: Coordinator) -> int | None:
    """Return the position of the gate before the batch at which a rollout stopped, if it must be passed again."""
    reached = stopped.state.phases[: current_position(stopped.state) + 1]
    gates = [position for position, phase in enumerate(reached) if phase.name == GATE]
    if not gates:
        return None
    batch = reached[-1].batch or (reached[-1].host,)
    if reached[gates[-1]].batch != batch:
        return None
    for name in batch:
        host = coordinator.records.host(name)
        # The change of this batch is under way, and the gate might wait for the rest of that very change.
        if host is not None and (host.attempt or CORDON.of(host)):
            return None
    return gates[-1]


def _before_phases(
    operation: OperationRecord, phases: Sequence[Phase], coordinator: Coordinator
) -> Callable[[], None] | None:
    """Make the batch whose gate has passed active. Return the change that makes batches grow from one host, if due."""
    operation_id = operation.state.id
    batches: list[NextBatch] = []
    unfinished_phases = set()
    for phase, state in zip(phases, operation.state.phases, strict=True):
        if state.status != "done":
            unfinished_phases.add(id(phase))
        if isinstance(phase, HealthGate | RecordProblems):
            batches.append(phase.next_batch)
            # A gate's result can outlast its batch, when hosts leave that. An older journal has no progress at all.
            if state.status == "done":
                phase.next_batch.begin_as_planned()
    coordinator.memory(Trackers)[operation_id] = {batch.tracker for batch in batches if batch.tracker}

    can_grow = not operation.arguments.get("maxUnavailable") and any(len(batch.hosts) > 1 for batch in batches)
    if not can_grow or not records.of(coordinator.records, operation_id).starts_with_one_host:
        return None
    for batch in batches:
        for phase in batch.step:
            if not isinstance(phase, BatchPhase) or id(phase) not in unfinished_phases:
                continue
            if unchanged := phase.unchanged(coordinator):
                return partial(_grow_from_one_host, coordinator, batch, unchanged)
    return None


def _grow_from_one_host(coordinator: Coordinator, batch: NextBatch, unchanged: tuple[str, ...]) -> None:
    records.update(coordinator.records, _operation_id(), starts_with_one_host=False)
    if batch.tracker is not None:
        batch.tracker.grow_from_one_host(batch.position, unchanged)
