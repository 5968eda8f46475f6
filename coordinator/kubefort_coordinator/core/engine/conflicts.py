"""Decide which of the running operations goes first, from their needs (engine.concurrency) and their Precedence."""

from collections.abc import Callable, Container

from kubefort.errors import Refused
from kubefort.model.operations.operation import OperationState
from kubefort.model.operations.phases import only_waits

from kubefort_coordinator.core.context import Coordinator
from kubefort_coordinator.core.engine.concurrency import Interruption, Time
from kubefort_coordinator.core.engine.operation import Kinds, interruption
from kubefort_coordinator.core.state.records.documents import OperationRecord


class ConflictResolver:
    """Answers the runner's questions about conflicting operations. It changes nothing.

    An operation has the status "running" even while it waits for an earlier one. `executing` is the runner's live
    collection of the IDs of those whose phases are being run.
    """

    def __init__(self, coordinator: Coordinator, kinds: Kinds, executing: Container[str]) -> None:
        self._coordinator = coordinator
        self._records = coordinator.records
        self._kinds = kinds
        self._executing = executing

    def operations_to_abort(
        self, kind_name: str, hosts: tuple[str, ...], preempts: Callable[[OperationRecord], bool] = lambda _: False
    ) -> list[str]:
        """Return the IDs of the running operations to abort for a new one. Raises Refused if one forbids it.

        `preempts` returns whether the new operation aborts a running one, whatever their needs are.
        """
        ids: list[str] = []
        for running in self._records.running():
            verdict = "interrupt" if preempts(running) else self._interruption(running, kind_name, hosts)
            if verdict == "interrupt":
                ids.append(running.state.id)
            elif verdict == "refuse" and not self._gives_way(running, kind_name):
                # The two conflict, and the running one does not let the new one go first. Abort it if it allows that.
                if not self._is_preemptible(running):
                    raise Refused(
                        f"another operation is running: {running.state.title} ({running.state.id})",
                        f"wait for it to finish, or run `kfctl operation abort {running.state.id}`",
                    )
                ids.append(running.state.id)
        return ids

    def operation_ahead(self, record: OperationRecord) -> OperationState | None:
        """Return the earlier operation that must finish before this one can start, or None if it may start now."""
        kind = self._kinds.get(record.state.kind)
        for earlier in self._records.running():
            if earlier.state.id == record.state.id:
                break
            if kind is not None and kind.precedence.skips_queue(record, earlier):
                continue
            if self._are_in_conflict(earlier, record):
                return earlier.state
        return None

    def rollouts_that_hold_up_repairs(self) -> list[OperationRecord]:
        """Return the rollouts that only wait, while a repair or a short operation is queued behind them."""
        running = self._records.running()
        rollouts: list[OperationRecord] = []
        for position, record in enumerate(running):
            if any(self._may_overtake(later, record) for later in running[position + 1 :]):
                rollouts.append(record)
        return rollouts

    def _may_overtake(self, later: OperationRecord, earlier: OperationRecord) -> bool:
        """Return whether `later` is queued behind `earlier`, and should go first instead."""
        if later.state.id in self._executing or later.overtaken:
            return False
        if not self._gives_way(earlier, later.state.kind) or not self._are_in_conflict(earlier, later):
            return False
        if self._kinds[later.state.kind].precedence.is_repair:
            return True
        # A worker may stall its join for a long time. Once the join is preemptible, it no longer goes first.
        return not self._is_preemptible(later)

    def _gives_way(self, running: OperationRecord, new_kind_name: str) -> bool:
        """Return whether `running` is a rollout that only waits, and an operation of the new kind may go first."""
        running_kind = self._kinds.get(running.state.kind)
        new_kind = self._kinds.get(new_kind_name)
        if running_kind is None or new_kind is None or running_kind is new_kind:
            return False
        # A bootstrap also lasts for hours, but yields to nothing.
        is_rollout = running_kind.needs.lasts == Time.HOURS and running_kind.needs.yields_to is not None
        if not is_rollout:
            return False
        if new_kind.needs.lasts == Time.HOURS and not new_kind.precedence.is_repair:
            return False
        if new_kind_name == "join" and not running_kind.replanning.follows_joins:
            return False
        return self._is_queued(running) or only_waits(running.state, self._coordinator.clock())

    def _is_queued(self, running: OperationRecord) -> bool:
        if running.overtaken:
            return True
        return running.state.id not in self._executing and self.operation_ahead(running) is not None

    def _is_preemptible(self, running: OperationRecord) -> bool:
        kind = self._kinds.get(running.state.kind)
        return kind is not None and kind.precedence.is_preemptible(running, self._coordinator)

    def _are_in_conflict(self, earlier: OperationRecord, later: OperationRecord) -> bool:
        return self._interruption(earlier, later.state.kind, later.hosts) != "concurrent"

    def _interruption(self, running: OperationRecord, new_kind_name: str, new_hosts: tuple[str, ...]) -> Interruption:
        same_host = not set(running.hosts).isdisjoint(new_hosts)
        return interruption(self._kinds, running.state.kind, new_kind_name, same_host=same_host)
