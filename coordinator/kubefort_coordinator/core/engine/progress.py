"""The state of operations as clients see it: the journal, and what each running phase is waiting for."""

from __future__ import annotations

from collections.abc import AsyncIterator

from kubefort.model.operations.operation import OperationState
from kubefort.model.operations.phases import changed_positions, current_position, with_phases
from msgspec.structs import replace


class Progress:
    """The position of each running operation and what it is waiting for. Kept in memory only."""

    def __init__(self) -> None:
        self.waiting: dict[str, str] = {}
        self.position: dict[str, int] = {}
        self.since: dict[str, float] = {}
        self._queued: dict[str, bool] = {}
        self._shown: dict[str, tuple[OperationState, str, OperationState]] = {}

    def forget(self, id: str) -> None:
        for each in (self.waiting, self.position, self.since, self._queued, self._shown):
            each.pop(id, None)

    def wait(self, id: str, what: str, *, queued: bool) -> bool:
        """Record what an operation waits for, and return whether that is news. See PhaseState for `queued`."""
        before = self.waiting.get(id)
        self.waiting[id] = f"{what} (queued: hosts take turns to download from the coordinator)" if queued else what
        self._queued[id] = queued
        return self.waiting[id] != before

    def with_waiting(self, state: OperationState, waiting: str) -> OperationState:
        """Return `state` with `waiting` on its current phase; the same object as long as neither changes."""
        if not waiting:
            return state
        shown = self._shown.get(state.id)
        if shown is None or shown[0] is not state or shown[1] != waiting:
            at = self.position.get(state.id, len(state.phases))
            if at >= len(state.phases) or state.phases[at].status != "running":
                at = current_position(state)
            queued = self._queued.get(state.id, False)
            changes = ((at, replace(phase, waiting_for=waiting, queued=queued)) for phase in state.phases[at : at + 1])
            shown = state, waiting, with_phases(state, changes)
            if state.id in self.position:
                self._shown[state.id] = shown
        return shown[2]


async def differences(states: AsyncIterator[OperationState]) -> AsyncIterator[tuple[OperationState, list[int]]]:
    """Reduce each state after the first to its changed phases, and yield it with their positions.

    A state without positions is complete.
    """
    last: OperationState | None = None
    async for state in states:
        positions = changed_positions(last.phases, state.phases) if last is not None else []
        if 0 < len(positions) < len(state.phases):
            yield replace(state, phases=tuple(state.phases[at] for at in positions)), positions
        else:
            yield state, []
        last = state
