"""The definition of a type of operation."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Mapping, Sequence
from dataclasses import dataclass
from typing import Any, Generic, Literal, TypeVar

from kubefort.model.document import Document
from kubefort.model.operations.operation import Loss, OperationState
from msgspec.structs import replace

from kubefort_coordinator.core.context import Coordinator
from kubefort_coordinator.core.engine import concurrency
from kubefort_coordinator.core.engine.concurrency import NOTHING, Interruption, Needs
from kubefort_coordinator.core.engine.phase import Phase
from kubefort_coordinator.core.state.records.documents import OperationRecord

A = TypeVar("A", bound=Document)
Risk = Literal["none", "destructive", "refused"]


def checked_by_phases(arguments: Document, coordinator: Coordinator) -> None:
    """Check nothing before a resume. For an operation whose phases check what is left to do."""


def unchanged(arguments: A, coordinator: Coordinator) -> A:
    return arguments


def with_live_warnings(state: OperationState, found: Sequence[str | Loss]) -> OperationState:
    """Return the state of a dry run with the result of `live_warnings`."""
    warnings = (*state.warnings, *(each for each in found if isinstance(each, str)))
    return replace(state, warnings=warnings, losses=tuple(each for each in found if isinstance(each, Loss)))


async def _nothing(arguments: Document, coordinator: Coordinator) -> tuple[str, ...]:
    return ()


async def _needed(arguments: Document, coordinator: Coordinator) -> bool:
    return False


async def _ready(coordinator: Coordinator) -> None:
    return None


@dataclass(frozen=True)
class OperationType(Generic[A]):
    """A type of operation, with arguments of type A.

    Attributes:
        name: The `kind` of its requests, which is also the prefix of its operation IDs.
        arguments: The document type of the request.
        title: Returns the description that operators see.
        phases: Returns the phases, in order.
        hosts: Returns the hosts that the operation affects.
        needs: What it needs to itself, which decides what may run at the same time.
        repairs: Whether a rollout that only waits gives way to it, as it does to every operation that is short.
        precheck: Waits until the coordinator knows enough about the hosts to accept an operator's request.
        live_check: Does the work of `check` and `satisfied` that requires a query, for an operator's request.
        resolve: Returns the arguments to journal, with the hosts and their order filled in. Changes nothing.
        satisfied: Returns whether the cluster is already in the requested state, so that no operation is needed.
        check: Raises if the operation must not start. Changes nothing. For slow work, see util.off_loop.
        begin: Updates the coordinator state in the transaction that starts the operation.
        resumed_by_request: Returns whether an identical request resumes a stopped operation, or starts a new one.
        check_again: Replaces `check` before a resume, if the operation's own progress would make that fail.
        resume_risk: Returns whether a resume of a stopped operation can still destroy something. It is "refused" if
            only a new request can tell that the reason for that still exists. It is called for each overview.
        replan: Returns the arguments for the hosts that exist now. If they differ, the phases start over.
        follows_joins: Whether `replan` also adds hosts. The operation then begins again, and lets a host join first.
        start_over: Called instead of `begin` before the phases start over without the hosts that were removed.
        rechecks: The names of the phases that run again after a resume, although they were done.
        withdraw: Undoes `begin`, as far as the hosts have not changed, after a phase has raised Withdrawn.
        preempts: Returns whether the new operation aborts a running one, whatever their needs are.
        skips_queue: Returns whether an operation (the first) starts at once instead of queueing behind another one.
        preemptible: Returns whether a running operation is aborted for a new one that it would otherwise forbid.
        ended: Updates the coordinator state when the operation ends, whether or not it succeeded.
        warnings: Returns what an operator should know before the operation starts.
        live_warnings: Returns additional warnings and the losses for a dry run, which require querying the cluster.
        consequences: Returns additional differences for the preview of a plan, and the losses without whose
            confirmation no plan starts. The message of such a loss must be the same in each call.
    """

    name: str
    arguments: type[A]
    title: Callable[[A], str]
    phases: Callable[[A, Coordinator], tuple[Phase, ...]]
    hosts: Callable[[A], tuple[str, ...]] = lambda arguments: ()
    needs: Needs = NOTHING
    repairs: bool = False
    precheck: Callable[[Coordinator], Awaitable[None]] = _ready
    live_check: Callable[[A, Coordinator], Awaitable[bool]] = _needed
    resolve: Callable[[A, Coordinator], A] = unchanged
    satisfied: Callable[[A, Coordinator], bool] = lambda arguments, coordinator: False
    check: Callable[[A, Coordinator], None] = lambda arguments, coordinator: None
    begin: Callable[[A, Coordinator], None] = lambda arguments, coordinator: None
    resumed_by_request: Callable[[OperationRecord, Coordinator], bool] = lambda stopped, coordinator: True
    check_again: Callable[[A, Coordinator], None] | None = None
    resume_risk: Callable[[OperationRecord, Coordinator], Risk] = lambda stopped, coordinator: "none"
    replan: Callable[[A, Coordinator], A] = unchanged
    follows_joins: bool = False
    start_over: Callable[[Coordinator], None] = lambda coordinator: None
    rechecks: tuple[str, ...] = ()
    withdraw: Callable[[Coordinator], None] = lambda coordinator: None
    preempts: Callable[[A, OperationRecord, Coordinator], bool] = lambda arguments, running, coordinator: False
    skips_queue: Callable[[OperationRecord, OperationRecord], bool] = lambda own, ahead: False
    preemptible: Callable[[OperationRecord, Coordinator], bool] = lambda running, coordinator: False
    ended: Callable[[Coordinator], None] = lambda coordinator: None
    warnings: Callable[[A, Coordinator], tuple[str, ...]] = lambda arguments, coordinator: ()
    live_warnings: Callable[[A, Coordinator], Awaitable[Sequence[str | Loss]]] = _nothing
    consequences: Callable[[A, Coordinator], Awaitable[Sequence[str | Loss]]] = _nothing


Kinds = Mapping[str, OperationType[Any]]
"""Types of operation, by name."""


def interruption(kinds: Kinds, running: str, new: str, *, same_host: bool) -> Interruption:
    """Return what happens to a new operation while another one runs. An unknown kind is queued, or waited for."""
    if running not in kinds or new not in kinds:
        return "queue"
    return concurrency.interruption(kinds[running].needs, kinds[new].needs, same_host=same_host)
