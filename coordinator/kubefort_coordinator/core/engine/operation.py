"""The definition of a type of operation.

A type must have a name, arguments, a title and phases. Everything else is an optional capability:

    Admission    whether a request starts an operation, and with which arguments
    Preview      what the operator is told before it starts
    Lifecycle    changes to the coordinator state when it begins and ends
    Resumption   how it continues after it has stopped
    Replanning   how its phases follow what has changed since they were planned
    Precedence   exceptions to the order that follows from its `needs`
"""

from collections.abc import Awaitable, Callable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any, Literal

import kubefort
from kubefort.errors import InvalidInput
from kubefort.model.document import Document
from kubefort.model.operations.operation import Loss, OperationState
from msgspec.structs import replace

from kubefort_coordinator.core.context import Coordinator
from kubefort_coordinator.core.engine import concurrency
from kubefort_coordinator.core.engine.concurrency import NOTHING, Interruption, Needs
from kubefort_coordinator.core.engine.phase import Phase
from kubefort_coordinator.core.state.records.documents import OperationRecord

Risk = Literal["none", "destructive", "refused"]


def checked_by_phases(arguments: Document, coordinator: Coordinator) -> None:
    """Check nothing before a resume. Use it as Resumption.revalidate if the phases check what is left to do."""


async def _refresh_nothing(coordinator: Coordinator) -> None:
    return None


async def _never_satisfied(arguments: Document, coordinator: Coordinator) -> bool:
    return False


async def _needs_no_consent(arguments: Document, coordinator: Coordinator) -> None:
    return None


async def _nothing_to_report(arguments: Document, coordinator: Coordinator) -> tuple[str, ...]:
    return ()


@dataclass(frozen=True, kw_only=True)
class Admission[A: Document]:
    """Decides whether a request starts an operation. The members are called in this order.

    The first three may query the cluster, and are called for an operator's request. The others change nothing.

    Attributes:
        refresh_state: Brings what the coordinator knows about the cluster up to date. It is called again before an
            operation starts from a queue, or begins again.
        is_satisfied_live: Does the part of `check` and `is_satisfied` that requires a query.
        require_consent: Raises if the request lacks a flag for what it would lose. A dry run skips it.
        resolve: Returns the arguments to journal, with the hosts and their order filled in.
        unattended: Returns the resolved arguments of an operation that no operator has requested.
        check: Raises if the operation must not start. For slow work, see util.off_loop.
        is_satisfied: Returns whether the cluster is already in the requested state, so that no operation is needed.
    """

    refresh_state: Callable[[Coordinator], Awaitable[None]] = _refresh_nothing
    is_satisfied_live: Callable[[A, Coordinator], Awaitable[bool]] = _never_satisfied
    require_consent: Callable[[A, Coordinator], Awaitable[None]] = _needs_no_consent
    resolve: Callable[[A, Coordinator], A] = lambda arguments, coordinator: arguments
    unattended: Callable[[A], A] = lambda arguments: arguments
    check: Callable[[A, Coordinator], None] = lambda arguments, coordinator: None
    is_satisfied: Callable[[A, Coordinator], bool] = lambda arguments, coordinator: False


@dataclass(frozen=True, kw_only=True)
class Preview[A: Document]:
    """Tells the operator what an operation will do. No member changes anything.

    Attributes:
        warnings: Returns the warnings that follow from the coordinator state. They are journalled with the operation.
        live_warnings: Returns the warnings and losses that require querying the cluster. Only a dry run shows them.
        consequences: Returns additional differences for the preview of a plan, and the losses without whose
            confirmation no plan starts. The message of such a loss must be the same in each call.
    """

    warnings: Callable[[A, Coordinator], tuple[str, ...]] = lambda arguments, coordinator: ()
    live_warnings: Callable[[A, Coordinator], Awaitable[Sequence[str | Loss]]] = _nothing_to_report
    consequences: Callable[[A, Coordinator], Awaitable[Sequence[str | Loss]]] = _nothing_to_report


@dataclass(frozen=True, kw_only=True)
class Lifecycle[A: Document]:
    """Updates the coordinator state, in the transaction that journals the event. OPERATION_ID is set meanwhile.

    Attributes:
        on_begin: Called when the operation starts.
        on_withdraw: Undoes `on_begin`, as far as the hosts have not changed, after a phase has raised Withdrawn.
        on_end: Called when the operation ends, whether or not it succeeded.
    """

    on_begin: Callable[[A, Coordinator], None] = lambda arguments, coordinator: None
    on_withdraw: Callable[[Coordinator], None] = lambda coordinator: None
    on_end: Callable[[Coordinator], None] = lambda coordinator: None


@dataclass(frozen=True, kw_only=True)
class Resumption[A: Document]:
    """Says how a failed, aborted or paused operation continues.

    Attributes:
        identity: Returns the resolved arguments without what may differ between two identical requests.
        by_same_request: Returns whether an identical request resumes the operation, instead of starting a new one.
        risk: Returns whether a resume can still destroy something. It is "refused" if only a new request can tell that
            the reason for that still exists. It is called for each overview.
        revalidate: Raises if the operation must not continue. None means Admission.check, so set it if the operation's
            own progress would make that fail.
        repeated_phases: The names of the phases that run again after a resume, although they were done.
        repeated_position: Returns the position of one more such phase, or None.
        workloads_argument: The argument whose `ignored_workloads` a resume can extend.
    """

    identity: Callable[[A], A] = lambda arguments: arguments
    by_same_request: Callable[[OperationRecord, Coordinator], bool] = lambda stopped, coordinator: True
    risk: Callable[[OperationRecord, Coordinator], Risk] = lambda stopped, coordinator: "none"
    revalidate: Callable[[A, Coordinator], None] | None = None
    repeated_phases: tuple[str, ...] = ()
    repeated_position: Callable[[OperationRecord, Coordinator], int | None] = lambda stopped, coordinator: None
    workloads_argument: str = "drain"


@dataclass(frozen=True, kw_only=True)
class Replanning[A: Document]:
    """Adapts an operation to what has changed, such as hosts that were removed while it was stopped or queued.

    Attributes:
        replan: Returns the arguments for the hosts that exist now. If they differ, the phases start over.
        follows_joins: Whether `replan` also adds hosts. The operation then begins again, and lets a host join first.
        on_start_over: Called instead of Lifecycle.on_begin before the phases start over without the removed hosts.
        before_phases: Called whenever the phases have been planned to be run. Returns None, or a change after which
            they are planned again (see phase.Replan).
    """

    replan: Callable[[A, Coordinator], A] = lambda arguments, coordinator: arguments
    follows_joins: bool = False
    on_start_over: Callable[[Coordinator], None] = lambda coordinator: None
    before_phases: Callable[[OperationRecord, Sequence[Phase], Coordinator], Callable[[], None] | None] = (
        lambda operation, phases, coordinator: None
    )


@dataclass(frozen=True, kw_only=True)
class Precedence[A: Document]:
    """Makes exceptions to the order of operations that follows from their needs (see engine.concurrency).

    Attributes:
        is_repair: Whether a rollout that only waits gives way to the operation, as it does to every short one.
        preempts: Returns whether the new operation aborts a running one, whatever their needs are.
        is_preemptible: Returns whether the running operation is aborted for a new one that it would otherwise forbid.
        skips_queue: Returns whether the operation starts at once instead of queueing behind the one ahead of it.
    """

    is_repair: bool = False
    preempts: Callable[[A, OperationRecord, Coordinator], bool] = lambda arguments, running, coordinator: False
    is_preemptible: Callable[[OperationRecord, Coordinator], bool] = lambda running, coordinator: False
    skips_queue: Callable[[OperationRecord, OperationRecord], bool] = lambda operation, ahead: False


@dataclass(frozen=True)
class OperationType[A: Document]:
    """A type of operation, with arguments of type A. The module's docstring lists the optional capabilities.

    Attributes:
        name: The `kind` of its requests, which is also the prefix of its operation IDs.
        arguments: The document type of the request.
        title: Returns the description that operators see.
        phases: Returns the phases, in order.
        hosts: Returns the hosts that the operation affects.
        needs: What it needs to itself, which decides what may run at the same time.
    """

    name: str
    arguments: type[A]
    title: Callable[[A], str]
    phases: Callable[[A, Coordinator], tuple[Phase, ...]]
    hosts: Callable[[A], tuple[str, ...]] = lambda arguments: ()
    needs: Needs = NOTHING

    admission: Admission[A] = field(default_factory=Admission)
    preview: Preview[A] = field(default_factory=Preview)
    lifecycle: Lifecycle[A] = field(default_factory=Lifecycle)
    resumption: Resumption[A] = field(default_factory=Resumption)
    replanning: Replanning[A] = field(default_factory=Replanning)
    precedence: Precedence[A] = field(default_factory=Precedence)


Kinds = Mapping[str, OperationType[Any]]
"""Types of operation, by name."""


def require_kind(kinds: Kinds, name: str) -> OperationType[Any]:
    """Return the kind of operation with this name. Raises InvalidInput if there is none."""
    if name not in kinds:
        hint = f"install kfctl {kubefort.__version__}, the version of the coordinator"
        raise InvalidInput(f"unknown kind of operation {name!r}", f"{hint}, or choose from {', '.join(sorted(kinds))}")
    return kinds[name]


def interruption(kinds: Kinds, running: str, new: str, *, same_host: bool) -> Interruption:
    """Return what happens to a new operation while another one runs. An unknown kind is queued, or waited for."""
    if running not in kinds or new not in kinds:
        return "queue"
    return concurrency.interruption(kinds[running].needs, kinds[new].needs, same_host=same_host)


def with_live_warnings(state: OperationState, warnings_and_losses: Sequence[str | Loss]) -> OperationState:
    """Return the state of a dry run with the result of Preview.live_warnings."""
    warnings = tuple(item for item in warnings_and_losses if isinstance(item, str))
    losses = tuple(item for item in warnings_and_losses if isinstance(item, Loss))
    return replace(state, warnings=(*state.warnings, *warnings), losses=losses)
