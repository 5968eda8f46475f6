"""The definition of a type of operation."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from typing import Any

from kubefort_coordinator.core.context import Coordinator
from kubefort_coordinator.core.engine.phase import Phase
from kubefort_coordinator.core.state.records import OperationRecord


async def _nothing(arguments: Any, coordinator: Coordinator) -> tuple[str, ...]:
    return ()


async def _needed(arguments: Any, coordinator: Coordinator) -> bool:
    return False


async def _ready(coordinator: Coordinator) -> None:
    return None


@dataclass(frozen=True)
class OperationType:
    """A type of operation.

    Attributes:
        name: The `kind` of its requests, which is also the prefix of its operation IDs.
        arguments: The document type of the request.
        title: Returns the description that operators see.
        hosts: Returns the hosts that the operation affects.
        phases: Returns the phases, in order.
        precheck: Waits until the coordinator knows enough about the hosts to accept an operator's request.
        live_check: Does the work of `check` and `satisfied` that requires a query, for an operator's request.
        resolve: Returns the arguments to journal, with the hosts and their order filled in. Changes nothing.
        satisfied: Returns whether the cluster is already in the requested state, so that no operation is needed.
        check: Raises if the operation must not start. Changes nothing. For slow work, see util.off_loop.
        begin: Updates the coordinator state in the transaction that starts the operation.
        resumed_by_request: Returns whether an identical request resumes a stopped operation, or starts a new one.
        rechecks: The names of the phases that run again after a resume, although they were done.
        withdraw: Undoes `begin`, as far as the hosts have not changed, after a phase has raised Withdrawn.
        preempts: Returns whether the new operation aborts a running one, whatever the concurrency table says.
        skips_queue: Returns whether an operation (the first) starts at once instead of queueing behind another one.
        preemptible: Returns whether a running operation is aborted for a new one that it would otherwise forbid.
        ended: Updates the coordinator state when the operation ends, whether or not it succeeded.
        warnings: Returns what an operator should know before the operation starts.
        live_warnings: Returns additional warnings for a dry run, which require querying the cluster.
        details: Returns additional differences for the preview of a plan, which require querying the cluster.
    """

    name: str
    arguments: type[Any]
    title: Callable[[Any], str]
    hosts: Callable[[Any], tuple[str, ...]]
    phases: Callable[[Any, Coordinator], tuple[Phase, ...]]
    precheck: Callable[[Coordinator], Awaitable[None]] = _ready
    live_check: Callable[[Any, Coordinator], Awaitable[bool]] = _needed
    resolve: Callable[[Any, Coordinator], Any] = lambda arguments, coordinator: arguments
    satisfied: Callable[[Any, Coordinator], bool] = lambda arguments, coordinator: False
    check: Callable[[Any, Coordinator], None] = lambda arguments, coordinator: None
    begin: Callable[[Any, Coordinator], None] = lambda arguments, coordinator: None
    resumed_by_request: Callable[[OperationRecord, Coordinator], bool] = lambda stopped, coordinator: True
    rechecks: tuple[str, ...] = ()
    withdraw: Callable[[Coordinator], None] = lambda coordinator: None
    preempts: Callable[[Any, OperationRecord], bool] = lambda arguments, running: False
    skips_queue: Callable[[OperationRecord, OperationRecord], bool] = lambda own, ahead: False
    preemptible: Callable[[OperationRecord, Coordinator], bool] = lambda running, coordinator: False
    ended: Callable[[Coordinator], None] = lambda coordinator: None
    warnings: Callable[[Any, Coordinator], tuple[str, ...]] = lambda arguments, coordinator: ()
    live_warnings: Callable[[Any, Coordinator], Awaitable[tuple[str, ...]]] = _nothing
    details: Callable[[Any, Coordinator], Awaitable[tuple[str, ...]]] = _nothing
