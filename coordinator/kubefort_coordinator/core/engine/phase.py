"""Phases, the steps of an operation. Each has a title and a `run` method that returns instead of looping."""

import asyncio
from abc import ABC, abstractmethod
from collections.abc import Awaitable, Callable, Iterable, Sequence
from contextvars import ContextVar
from dataclasses import dataclass, field
from typing import ClassVar

from kubefort.errors import KubefortError, Unavailable

from kubefort_coordinator.core.context import Coordinator
from kubefort_coordinator.core.util.fan_out import fan_out

MIN_STEP_REST_S = 0.001
MAX_STEP_REST_S = 0.01
"""The step of a host waits as long as the previous one took, within these limits, so that other calls are served."""
AT_ONCE = 32
"""How many hosts of a phase may have a request open to the API server. The hosts themselves all work at once."""

OPERATION_ID: ContextVar[str | None] = ContextVar("operation_id", default=None)
"""The operation that is being planned, run or ended. It is None in a dry run."""


def operation_id() -> str:
    """Return the ID of the running operation for a hint, or else the placeholder "ID"."""
    return OPERATION_ID.get() or "ID"


@dataclass(frozen=True)
class Done:
    """The phase has finished. `warnings` holds lines to show to the operator, or is empty.

    With `replan`, the remaining phases are planned again, as for the exception Replan.
    """

    warnings: str = ""
    replan: Callable[[], None] | None = None


@dataclass(frozen=True)
class Wait:
    """Run the phase again after the next change or `retry_after` seconds. `what` completes "waiting for ...".

    A `planned` wait, such as for a maintenance window, is not a finding, however long it lasts. `left` counts what
    the phase has yet to do, in any unit. A value below all earlier ones is progress, which restarts the deadline.
    """

    what: str
    retry_after: float = 5.0
    planned: bool = False
    left: int | None = field(default=None, compare=False)


@dataclass(frozen=True)
class Pause:
    """Pause the operation until an operator resumes it, which runs the phase again.

    `why` is the reason, and `hint` says which command to run.
    """

    why: str
    hint: str = ""


class Withdrawn(KubefortError):
    """Fails the operation and withdraws it (see Lifecycle.on_withdraw), so that it does not block another."""


class Paused(KubefortError):
    """Pauses the operation, like the outcome Pause, from a function that a phase calls."""


class Replan(Exception):
    """Ends the phase unfinished, and has the remaining phases planned again.

    `change` writes the records from which the new phases follow. It is called in the transaction that journals them.
    """

    def __init__(self, change: Callable[[], None]) -> None:
        super().__init__()
        self.change = change


Outcome = Done | Wait | Pause
DONE = Done()


@dataclass(frozen=True)
class Phase(ABC):
    """One step of an operation.

    `run` must be idempotent: it may be called any number of times, including after a crash halfway through. It raises
    KubefortError to fail the operation, or Unavailable to be retried.

    Attributes:
        host: The host that the phase belongs to, or "". A resume repeats all phases of the host at which it stopped.
        hosts: The hosts that the phase acts on, by default `host`. It is empty if it acts on the whole cluster.
        name: The stable identifier of the phase in the journal and in JSON output.
        deadline: Seconds that the phase may go without progress (see Wait), counted again from zero after a resume.
        timeout_hint: What to run if the deadline passes; by default, the command that resumes the operation.
        exclusive: Whether `run` must not overlap with that of another exclusive phase.
        guards: Whether it only checks that the next phases may start. A pause stops it, so that a resume checks again.
    """

    host: str = ""
    hosts: tuple[str, ...] = field(default=(), kw_only=True)
    name: ClassVar[str]
    deadline: ClassVar[float] = 900.0
    timeout_hint: ClassVar[str] = ""
    exclusive: ClassVar[bool] = False
    guards: ClassVar[bool] = False

    def __post_init__(self) -> None:
        if self.host and not self.hosts:
            object.__setattr__(self, "hosts", (self.host,))

    @property
    @abstractmethod
    def title(self) -> str:
        """Return the line that describes the phase in progress output, in the imperative. It is only for people.

        A phase whose title never varies sets a class attribute instead.
        """

    @property
    def warnings(self) -> tuple[str, ...]:
        """Return what the plan must say about this phase, because the operator has not asked for it."""
        return ()

    @abstractmethod
    async def run(self, coordinator: Coordinator) -> Outcome:
        """Make as much progress as is possible without waiting."""


def wait_for_all(waits: Sequence[str | None], retry_after: float = 5.0, *, later: int = 0) -> Outcome:
    """Return a Wait with the first of `waits` and a count of the rest, or DONE if there is nothing to wait for.

    Each item completes "waiting for ...", or is None if it is finished. A phase that works in stages passes the number
    of items in its `later` stages, so that each stage shows progress.
    """
    pending = [wait for wait in waits if wait]
    if not pending:
        return DONE
    waiting_for = pending[0]
    if len(pending) > 1:
        waiting_for += f" (and {len(pending) - 1} more)"
    return Wait(waiting_for, retry_after, left=len(pending) + later)


class _StepPacer:
    """Spaces out the steps of a phase. A step's commits block the event loop, which must also serve other calls."""

    def __init__(self) -> None:
        self._lock = asyncio.Lock()
        self._clock = asyncio.get_running_loop().time
        self._previous_step_began = self._clock()

    async def wait_for_turn(self) -> None:
        """Rest about as long as the previous step took. An operator's call needs dozens of passes of the event loop."""
        async with self._lock:
            blocked_s = self._clock() - self._previous_step_began
            rest_s = min(blocked_s, MAX_STEP_REST_S) if blocked_s > MIN_STEP_REST_S else 0
            await asyncio.sleep(rest_s)
            self._previous_step_began = self._clock()


async def wait_concurrently(
    hosts: Iterable[str], step: Callable[[str], Awaitable[str | None]], finished: set[str], retry_after: float = 0.5
) -> Outcome:
    """Run one step for each host, AT_ONCE at a time. A host that raises Unavailable does not block others.

    `step` returns what its host waits for, or None if the host has finished. `finished` collects those hosts, so that
    later calls skip them. It is emptied when all have finished.
    """
    names = [name for name in hosts if name not in finished]
    pacer = _StepPacer()

    async def paced_step(name: str) -> str | None:
        await pacer.wait_for_turn()
        return await step(name)

    answers = await fan_out(names, paced_step, timeout=None, at_once=AT_ONCE)
    wait_by_host = answers.results
    for name, error in answers.failures.items():
        if not isinstance(error, Unavailable):
            raise error
        wait_by_host[name] = error.message

    is_any_host_waiting = any(wait_by_host.values())
    if is_any_host_waiting:
        finished.update(name for name in names if not wait_by_host[name])
    else:
        finished.clear()
    return wait_for_all([wait_by_host[name] for name in names], retry_after)
