"""The state of operations as clients see it: the journal, and what each running phase is waiting for."""

from collections.abc import AsyncIterator
from typing import NamedTuple

from kubefort.model.operations.operation import OperationState
from kubefort.model.operations.phases import changed_positions, current_position, with_phases
from msgspec.structs import replace

NOT_WAITING = 0.0
"""The value of `waiting_since` in the record and the state of an operation that is not in an unplanned wait."""


class _CachedState(NamedTuple):
    """The arguments and the result of a call of Progress.with_waiting."""

    journalled: OperationState
    waiting_for: str
    result: OperationState


class Progress:
    """What each executing operation is doing, by operation ID. Kept in memory only.

    Attributes:
        position: The position of the phase that runs.
        waiting_for: What that phase waits for, if it waits.
        waiting_since: The Unix time at which its wait began, or NOT_WAITING.
    """

    def __init__(self) -> None:
        self.position: dict[str, int] = {}
        self.waiting_for: dict[str, str] = {}
        self.waiting_since: dict[str, float] = {}
        self._is_download_queued: dict[str, bool] = {}
        self._cache: dict[str, _CachedState] = {}

    def forget(self, id: str) -> None:
        for by_id in (self.position, self.waiting_for, self.waiting_since, self._is_download_queued, self._cache):
            by_id.pop(id, None)

    def note_wait(self, id: str, waiting_for: str, *, is_download_queued: bool) -> bool:
        """Record what an operation waits for, and return whether that has changed."""
        if is_download_queued:
            waiting_for += " (queued: hosts take turns to download from the coordinator)"
        has_changed = waiting_for != self.waiting_for.get(id)
        self.waiting_for[id] = waiting_for
        self._is_download_queued[id] = is_download_queued
        return has_changed

    def with_waiting(self, state: OperationState, waiting_for: str) -> OperationState:
        """Return `state` with `waiting_for` on its current phase.

        While the operation executes, the result is the same object as long as neither argument changes.
        """
        cached = self._cache.get(state.id)
        if cached is not None and cached.journalled is state and cached.waiting_for == waiting_for:
            return cached.result

        result = state
        position = self._current_position(state)
        if position < len(state.phases):
            queued = self._is_download_queued.get(state.id, False)
            phase = replace(state.phases[position], waiting_for=waiting_for, queued=queued)
            result = with_phases(state, [(position, phase)])
        # `forget` is called only for an operation that has executed, so the entry of any other would stay.
        if state.id in self.position:
            self._cache[state.id] = _CachedState(state, waiting_for, result)
        return result

    def _current_position(self, state: OperationState) -> int:
        """Return the position of the running phase if it is known, or else of the first one that is not done."""
        position = self.position.get(state.id)
        if position is not None and position < len(state.phases) and state.phases[position].status == "running":
            return position
        return current_position(state)


async def differences(states: AsyncIterator[OperationState]) -> AsyncIterator[tuple[OperationState, list[int]]]:
    """Reduce each state after the first to its changed phases, and yield it with their positions.

    A state without positions is complete.
    """
    previous: OperationState | None = None
    async for state in states:
        positions = [] if previous is None else changed_positions(previous.phases, state.phases)
        is_partly_changed = 0 < len(positions) < len(state.phases)
        if is_partly_changed:
            changed_phases = tuple(state.phases[position] for position in positions)
            yield replace(state, phases=changed_phases), positions
        else:
            yield state, []
        previous = state
