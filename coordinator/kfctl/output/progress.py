"""Follow an operation until it finishes, and report it as log lines, as JSON or as a live table (live_table.py)."""

import asyncio
import json
import sys
import time
from collections.abc import AsyncIterator, Callable
from typing import NamedTuple, Protocol

import click
from kubefort.errors import KubefortError, Unavailable
from kubefort.model.operations.operation import OperationState, PhaseState
from kubefort.model.operations.phases import MANY, changed_positions
from kubefort.model.text import printable_lines
from kubefort.system.retry import backoff

from kfctl.cli.options import Output
from kfctl.output.formatting import closing_note, elapsed, with_defaults
lazy from kfctl.output.live_table import Live


class Reporter(Protocol):
    """Shows the progress of a command: operation states, additional notes, and a final result."""

    def state(self, operation: OperationState) -> None: ...

    def note(self, text: str) -> None: ...

    def result(self, text: str, **values: object) -> None: ...

    def close(self) -> None: ...


class _PhaseProgress(NamedTuple):
    """What a line says about a phase. A new line is printed only when this changes."""

    status: str
    waiting_for: str = ""


class Lines:
    """Prints one line for each change, for logs and pipes."""

    def __init__(self) -> None:
        self._shown: dict[int, _PhaseProgress] = {}  # by the phase's position
        self._phases: tuple[PhaseState, ...] = ()

    def state(self, operation: OperationState) -> None:
        changed = changed_positions(self._phases, operation.phases)
        self._phases = operation.phases
        for position in changed:
            phase = operation.phases[position]
            progress = _PhaseProgress(phase.status, phase.waiting_for if phase.status == "running" else "")
            if progress != self._shown.get(position, _PhaseProgress("pending")):
                self._shown[position] = progress
                self.note(_describe_phase(phase))

    def note(self, text: str) -> None:
        click.echo(f"{time.strftime('%H:%M:%S')} {printable_lines(text)}")

    def result(self, text: str, **values: object) -> None:
        click.echo(text)

    def close(self) -> None:
        pass


def _describe_phase(phase: PhaseState) -> str:
    if phase.status == "running":
        progress = f"waiting for {phase.waiting_for}" if phase.waiting_for else "started"
    elif phase.started:
        progress = f"{phase.status} ({elapsed(phase)})"
    else:
        progress = phase.status
    line = f"{phase.title} ... {progress}"
    if phase.warnings:
        line += f"\n{closing_note(phase)}"
    return line


class Json:
    """Prints one JSON object for each change: {"type": "operation" | "note" | "result", ...}.

    Between the first and the last state of an operation with many phases, it prints only the phases that change.
    """

    def __init__(self) -> None:
        self._phases: tuple[PhaseState, ...] = ()

    def state(self, operation: OperationState) -> None:
        before = self._phases
        self._phases = operation.phases
        has_many_phases = len(operation.phases) > MANY
        has_printed_these_phases = len(before) == len(operation.phases)
        if operation.status == "running" and has_many_phases and has_printed_these_phases:
            for position in changed_positions(before, operation.phases):
                self._write("phase", id=operation.id, position=position, phase=operation.phases[position])
        else:
            self._write("operation", operation=operation)

    def note(self, text: str) -> None:
        self._write("note", message=text)

    def result(self, text: str, **values: object) -> None:
        self._write("result", **values)

    def close(self) -> None:
        pass

    def _write(self, kind: str, **values: object) -> None:
        click.echo(json.dumps(with_defaults({"type": kind, **values})))


def reporter(output: Output) -> Reporter:
    """Return the reporter for `output`. Text is a live table on a terminal, and log lines otherwise."""
    if output == "json":
        return Json()
    if sys.stdout.isatty():
        return Live()
    return Lines()


class _PausableTimeout:
    """Pauses and resumes the clock of an asyncio.Timeout."""

    def __init__(self, timeout: asyncio.Timeout, seconds: float) -> None:
        self._timeout = timeout
        self._seconds_left = seconds

    def set_paused(self, *, paused: bool) -> None:
        if self._timeout.expired():
            return
        now = asyncio.get_running_loop().time()
        deadline = self._timeout.when()  # None while paused
        if deadline is not None:
            self._seconds_left = deadline - now
        self._timeout.reschedule(None if paused else now + self._seconds_left)


async def follow(
    states: Callable[[], AsyncIterator[OperationState]],
    report: Reporter,
    timeout: float,
    beginning: str = "the coordinator to start the operation",
) -> OperationState:
    """Report the states that `states()` yields until the operation finishes, and return the last one.

    Reopens a stream that closes early or breaks. After `timeout` seconds, raises a KubefortError that names what the
    operation is waiting for, or `beginning` if no state has arrived. Time in the queue for downloads does not count.
    """
    last_state: OperationState | None = None

    async def watch(time_limit: _PausableTimeout) -> OperationState:
        nonlocal last_state
        pauses = backoff(0.2, 5.0)
        has_reported_outage = False
        while True:
            try:
                async for state in states():
                    last_state = state
                    has_reported_outage = False
                    pauses = backoff(0.2, 5.0)
                    report.state(state)
                    if state.status != "running":
                        return state
                    time_limit.set_paused(paused=any(phase.queued for phase in state.phases))
            except Unavailable as error:
                if not has_reported_outage:
                    report.note(f"{error.message}; retrying")
                has_reported_outage = True
            # Without a stream, it is unknown whether the operation is still queued, so the time counts.
            time_limit.set_paused(paused=False)
            await asyncio.sleep(next(pauses))

    try:
        async with asyncio.timeout(timeout) as limit:
            return await watch(_PausableTimeout(limit, timeout))
    except TimeoutError as error:
        raise timeout_error(last_state, timeout, beginning) from error


def timeout_error(last: OperationState | None, timeout: float, beginning: str) -> KubefortError:
    """Return the error for an operation that timed out, with its title and what it is waiting for."""
    if last is None:
        return KubefortError(
            f"timed out after {timeout:.0f}s waiting for {beginning}", "run `kfctl status` on a control-plane host"
        )
    message = f"{last.title} did not finish within {timeout:.0f}s"
    for phase in last.phases:
        if phase.status == "running":
            message += f"; {phase.title}"
            if phase.waiting_for:
                message += f": waiting for {phase.waiting_for}"
    return KubefortError(
        message,
        f"run `kfctl operation watch {last.id}` to follow the operation, which continues in the background",
    )


def raise_unless_succeeded(operation: OperationState) -> None:
    """Raise a KubefortError with the operation's error and hints, unless it succeeded."""
    if operation.status == "succeeded":
        return
    message_parts = [operation.title]
    failed_titles = [phase.title for phase in operation.phases if phase.status == "failed"]
    if failed_titles and failed_titles[0]:
        message_parts.append(failed_titles[0])
    message_parts.append(operation.error or f"the operation was {operation.status}")

    hints = [operation.hint] if operation.hint else []
    # A hint that names the operation already says how to go on with it.
    if operation.status == "failed" and operation.id not in operation.hint:
        hints.append(f"then run `kfctl operation resume {operation.id}` to continue")
    if operation.next:
        hints.append(f"{operation.next} does not start until {operation.id} succeeds")
    raise KubefortError(": ".join(message_parts), "\n".join(hints))
