"""Follow an operation until it finishes, and report it as log lines, as JSON or as a live table (live_table.py)."""

from __future__ import annotations

import asyncio
import json
import sys
import time
from collections.abc import AsyncIterator, Callable
from typing import Protocol

import click
from kubefort.errors import KubefortError, Unavailable
from kubefort.model.operations.operation import OperationState, PhaseState
from kubefort.model.operations.phases import MANY, changed_positions
from kubefort.model.text import printable_lines
from kubefort.system.retry import backoff

from kfctl.cli.options import Output
from kfctl.output.formatting import elapsed, with_defaults


class Reporter(Protocol):
    """Shows the progress of a command: operation states, additional notes, and a final result."""

    def state(self, operation: OperationState) -> None: ...

    def note(self, text: str) -> None: ...

    def result(self, text: str, **values: object) -> None: ...

    def close(self) -> None: ...


class Lines:
    """Prints one line for each change, for logs and pipes."""

    def __init__(self) -> None:
        self._shown: dict[int, tuple[str, str]] = {}
        self._phases: tuple[PhaseState, ...] = ()

    def state(self, operation: OperationState) -> None:
        changed = changed_positions(self._phases, operation.phases)
        self._phases = operation.phases
        for number in changed:
            phase = operation.phases[number]
            now = (phase.status, phase.waiting_for if phase.status == "running" else "")
            before = self._shown.get(number, ("pending", ""))
            if now == before:
                continue
            self._shown[number] = now
            if phase.status == "running":
                word = f"waiting for {phase.waiting_for}" if phase.waiting_for else "started"
            else:
                word = f"{phase.status} ({elapsed(phase)})" if phase.started else phase.status
            self.note(f"{phase.title} ... {word}" + (f", with {phase.warnings}" if phase.warnings else ""))

    def note(self, text: str) -> None:
        click.echo(f"{time.strftime('%H:%M:%S')} {printable_lines(text)}")

    def result(self, text: str, **values: object) -> None:
        click.echo(text)

    def close(self) -> None:
        pass


class Json:
    """Prints one JSON object for each change: {"type": "operation" | "note" | "result", ...}.

    Between the first and the last state of an operation with many phases, it prints only the phases that change.
    """

    def __init__(self) -> None:
        self._phases: tuple[PhaseState, ...] = ()

    def state(self, operation: OperationState) -> None:
        before = self._phases
        self._phases = operation.phases
        if operation.status == "running" and len(before) == len(operation.phases) > MANY:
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
        from kfctl.output.live_table import Live

        return Live()
    return Lines()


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
    last: OperationState | None = None
    left = timeout
    loop = asyncio.get_running_loop()

    def count(limit: asyncio.Timeout, *, queued: bool) -> None:
        nonlocal left
        if not limit.expired():
            left = left if (end := limit.when()) is None else end - loop.time()
            limit.reschedule(None if queued else loop.time() + left)

    async def watch(limit: asyncio.Timeout) -> OperationState:
        nonlocal last
        pauses = backoff(0.2, 5.0)
        reported = False
        while True:
            try:
                async for state in states():
                    last, reported, pauses = state, False, backoff(0.2, 5.0)
                    report.state(state)
                    if state.status != "running":
                        return state
                    count(limit, queued=any(phase.queued for phase in state.phases))
            except Unavailable as error:
                if not reported:
                    report.note(f"{error.message}; retrying")
                reported = True
            count(limit, queued=False)
            await asyncio.sleep(next(pauses))

    try:
        async with asyncio.timeout(timeout) as limit:
            return await watch(limit)
    except TimeoutError as error:
        raise timeout_error(last, timeout, beginning) from error


def timeout_error(last: OperationState | None, timeout: float, beginning: str) -> KubefortError:
    """Return the error for an operation that timed out, with its title and what it is waiting for."""
    if last is None:
        return KubefortError(
            f"timed out after {timeout:.0f}s waiting for {beginning}", "run `kfctl status` on a control-plane host"
        )
    running = [phase for phase in last.phases if phase.status == "running"]
    what = "".join(f"; {p.title}" + (f": waiting for {p.waiting_for}" if p.waiting_for else "") for p in running)
    return KubefortError(
        f"{last.title} did not finish within {timeout:.0f}s{what}",
        f"run `kfctl operation watch {last.id}` to follow the operation, which continues in the background",
    )


def raise_unless_succeeded(operation: OperationState) -> None:
    """Raise a KubefortError with the operation's error and hints, unless it succeeded."""
    if operation.status == "succeeded":
        return
    where = next((phase.title for phase in operation.phases if phase.status == "failed"), "")
    what = operation.error or f"the operation was {operation.status}"
    hints = [operation.hint] if operation.hint else []
    if operation.status == "failed" and operation.id not in operation.hint:
        hints.append(f"then run `kfctl operation resume {operation.id}` to continue")
    if operation.next:
        hints.append(f"{operation.next} does not start until {operation.id} succeeds")
    raise KubefortError(f"{operation.title}: " + (f"{where}: " if where else "") + what, "\n".join(hints))
