"""Show an operation on a terminal as a table that updates in place."""

from __future__ import annotations

import time

import rich.live
from kubefort.model.operations.operation import OperationState
from kubefort.model.operations.phases import MANY, summarized
from kubefort.model.text import printable_lines
from rich.console import Console, ConsoleOptions, RenderResult
from rich.table import Table
from rich.text import Text

from kfctl.output.formatting import elapsed

_SYMBOLS = {"pending": ("·", "dim"), "running": ("▶", "cyan"), "done": ("✔", "green"), "failed": ("✘", "red")}

_RESERVED_LINES = 6
"""Terminal lines reserved for the title, the header, a multi-line message and the cursor."""


class Live:
    """Redraws the latest state four times per second, so that elapsed times advance."""

    def __init__(self) -> None:
        self._console = Console()
        self._operation: OperationState | None = None
        self._live: rich.live.Live | None = None

    def __rich_console__(self, console: Console, options: ConsoleOptions) -> RenderResult:
        operation = self._operation
        if operation is None:
            return
        warnings = [phase.warnings for phase in operation.phases if phase.warnings]
        operation = summarized(operation)
        table = Table(title=f"{operation.title} ({operation.id})", title_justify="left", box=None, expand=False)
        for heading in ("", "PHASE", "TIME", ""):
            table.add_column(heading, overflow="fold")
        done = next((n for n, phase in enumerate(operation.phases) if phase.status != "done"), 0)
        hidden = min(done, max(0, len(operation.phases) + _RESERVED_LINES - console.height))
        if operation.status != "running" or hidden < 2:
            hidden = 0
        if earlier := hidden + operation.earlier_phases:  # the terminal would cut off the running phases at the bottom
            table.add_row(Text(*_SYMBOLS["done"]), f"{earlier} earlier phases")
        for phase in operation.phases[hidden:]:
            symbol, style = _SYMBOLS.get(phase.status, ("?", ""))
            waiting = f"waiting for {phase.waiting_for}" if phase.status == "running" and phase.waiting_for else ""
            table.add_row(
                Text(symbol, style), Text(phase.title), elapsed(phase), Text(printable_lines(waiting), "yellow")
            )
        if operation.later_phases:
            table.add_row(Text(*_SYMBOLS["pending"]), f"{operation.later_phases} later phases")
        yield table
        yield from (Text(printable_lines(warning), "yellow") for warning in warnings)

    def state(self, operation: OperationState) -> None:
        self._operation = operation
        if self._live is None:
            self._live = rich.live.Live(self, console=self._console, refresh_per_second=4)
            self._live.start()
        if len(operation.phases) <= MANY:  # a large rollout changes more often than an operator can read
            self._live.refresh()
        if operation.status != "running":
            self.close()

    def note(self, text: str) -> None:
        self._console.print(Text(f"{time.strftime('%H:%M:%S')} {text}"))

    def result(self, text: str, **values: object) -> None:
        self.close()
        self._console.print(Text(text), soft_wrap=True)

    def close(self) -> None:
        if self._live is not None:
            self._live.stop()
            self._live = None
