"""Keep work on an operation's phases small: a rollout has several phases for each host."""

from collections.abc import Iterable

from msgspec.structs import replace

from kubefort.model.operations.operation import OperationState, PhaseState

MANY = 100
"""An operation with more phases is summarized in overviews and in progress output."""
GATE = "gate"
"""The name of the phase between two batches of a rollout."""
PREFLIGHT = "preflight"
WAIT_FOR_HOSTS = "wait-for-hosts"
"""The names of the phases whose messages a joining host may read."""
STALLED_S = 600.0
"""A rollout that has been in one phase for this long counts as waiting."""
_SLICE = 128


def changed_positions(old: tuple[PhaseState, ...], new: tuple[PhaseState, ...]) -> list[int]:
    """Return the positions at which `new` differs from `old`; all positions if their lengths differ."""
    if len(old) != len(new):
        return list(range(len(new)))
    # Comparing slices is a hundred times faster than a loop, because unchanged phases are the same objects.
    positions = []
    for start in range(0, len(new), _SLICE):
        end = min(start + _SLICE, len(new))
        if old[start:end] != new[start:end]:
            positions += [position for position in range(start, end) if old[position] != new[position]]
    return positions


def with_phases(state: OperationState, changes: Iterable[tuple[int, PhaseState]]) -> OperationState:
    """Return `state` with the phases at these positions replaced. Raises IndexError for an unknown position."""
    phases = list(state.phases)
    for position, phase in changes:
        phases[position] = phase
    return replace(state, phases=tuple(phases))


def current_position(state: OperationState) -> int:
    """Return the position of the first phase that is not done, or the number of phases."""
    for position, phase in enumerate(state.phases):
        if phase.status != "done":
            return position
    return len(state.phases)


def only_waits(state: OperationState, now: float) -> bool:
    """Return whether this is a rollout that is at a gate, or has stalled. It must not keep a repair from running."""
    running = next((phase for phase in state.phases if phase.status == "running"), None)
    if running is None:
        return False
    has_stalled = now - running.started > STALLED_S
    if running.name != GATE and not has_stalled:
        return False
    return any(phase.name == GATE for phase in state.phases)  # only a rollout has gates


def summarized(state: OperationState, around: int = 5) -> OperationState:
    """Return a smaller `state`, whose phases do not list their batches.

    If there are more than MANY phases, keep only the current one, and `around` phases before and after it.
    """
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
