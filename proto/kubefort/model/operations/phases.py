"""Keep work on an operation's phases small: a rollout has several phases for each host."""

from __future__ import annotations

from collections.abc import Iterable

from msgspec.structs import replace

from kubefort.model.operations.operation import OperationState, PhaseState

MANY = 100
"""An operation with more phases is summarized in overviews and in progress output."""
GATE = "gate"
"""The name of the phase between two batches of a rollout."""
STALLED_S = 600.0
"""A rollout that has been in one phase for this long counts as waiting."""
_SLICE = 128


def changed_positions(old: tuple[PhaseState, ...], new: tuple[PhaseState, ...]) -> list[int]:
    """Return the positions at which `new` differs from `old`; all positions if their lengths differ."""
    if len(old) != len(new):
        return list(range(len(new)))
    # Comparing slices is a hundred times faster than a loop, because unchanged phases are the same objects.
    starts = (
        start for start in range(0, len(new), _SLICE) if old[start : start + _SLICE] != new[start : start + _SLICE]
    )
    return [at for start in starts for at in range(start, min(start + _SLICE, len(new))) if old[at] != new[at]]


def with_phases(state: OperationState, changes: Iterable[tuple[int, PhaseState]]) -> OperationState:
    """Return `state` with the phases at these positions replaced. Raises IndexError for an unknown position."""
    phases = list(state.phases)
    for position, phase in changes:
        phases[position] = phase
    return replace(state, phases=tuple(phases))


def current_position(state: OperationState) -> int:
    """Return the position of the first phase that is not done, or the number of phases."""
    return next((at for at, phase in enumerate(state.phases) if phase.status != "done"), len(state.phases))


def only_waits(state: OperationState, now: float) -> bool:
    """Return whether this is a rollout that is at a gate, or has stalled. It must not keep a repair from running."""
    at = next((phase for phase in state.phases if phase.status == "running"), None)
    if at is None or not (at.name == GATE or now - at.started > STALLED_S):
        return False
    return any(phase.name == GATE for phase in state.phases)


def summarized(state: OperationState, around: int = 5) -> OperationState:
    """Keep only `around` phases before and after the current one, if there are more than MANY, and no batches."""
    if len(state.phases) <= MANY:
        return _without_batches(state)
    current = current_position(state)
    start = max(0, current - around)
    end = min(len(state.phases), current + around + 1)
    kept = replace(state, phases=state.phases[start:end], earlier_phases=start, later_phases=len(state.phases) - end)
    return _without_batches(kept)


def _without_batches(state: OperationState) -> OperationState:
    if not any(phase.batch for phase in state.phases):
        return state
    return replace(state, phases=tuple(replace(phase, batch=()) for phase in state.phases))
