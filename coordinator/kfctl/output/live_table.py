"""Show an operation on a terminal as a table that updates in place."""

import time

import rich.live
from kubefort.model.operations.operation import OperationState, PhaseState
from kubefort.model.operations.phases import MANY, summarized
from kubefort.model.text import printable_lines
from rich.console import Console, ConsoleOptions, RenderResult
from rich.table import Table
from rich.text import Text

from kfctl.cli import contexts
from kfctl.output.formatting import closing_note, elapsed

_SYMBOLS = {"pending": ("·", "dim"), "running": ("▶", "cyan"), "done": ("✔", "green"), "failed": ("✘", "red")}

_RESERVED_LINES = 6
"""Terminal lines reserved for the title, the header, a multi-line message and the cursor."""


class Live:
    """Redraws the latest state four times per second, so that elapsed times advance."""

    def __init__(self) -> None:
        self._console = Console()
        self._config = contexts.current()
        self._operation: OperationState | None = None
        self._live: rich.live.Live | None = None

    def __rich_console__(self, console: Console, options: ConsoleOptions) -> RenderResult:
        if self._operation is None:
            return
        with contexts.using(self._config):  # Rich redraws in a thread of its own
            table = _table(summarized(self._operation), console.height)
            warnings = [_highlighted(closing_note(phase)) for phase in self._operation.phases if phase.warnings]
        yield table
        yield from warnings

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


def _table(operation: OperationState, terminal_height: int) -> Table:
    """Return a row for each phase. Phases that are left out are counted in the first and the last row."""
    table = Table(title=f"{operation.title} ({operation.id})", title_justify="left", box=None, expand=False)
    for heading in ("", "PHASE", "TIME", ""):
        table.add_column(heading, overflow="fold")
    hidden_count = _phases_to_hide(operation, terminal_height)
    if earlier_count := hidden_count + operation.earlier_phases:
        table.add_row(_symbol("done"), f"{earlier_count} earlier phases")
    for phase in operation.phases[hidden_count:]:
        table.add_row(_symbol(phase.status), Text(phase.title), elapsed(phase), _waiting_note(phase))
    if operation.later_phases:
        table.add_row(_symbol("pending"), f"{operation.later_phases} later phases")
    return table


def _phases_to_hide(operation: OperationState, terminal_height: int) -> int:
    """Return how many finished phases to leave out at the top, so that the terminal does not cut off running ones."""
    if operation.status != "running":
        return 0
    unfinished_positions = [position for position, phase in enumerate(operation.phases) if phase.status != "done"]
    if not unfinished_positions:
        return 0
    done_at_top = unfinished_positions[0]  # the number of phases before the first unfinished one
    excess_lines = len(operation.phases) + _RESERVED_LINES - terminal_height
    count = min(done_at_top, excess_lines)
    # The hidden phases are replaced by one line, so hiding a single phase gains nothing.
    return count if count >= 2 else 0


def _symbol(status: str) -> Text:
    symbol, style = _SYMBOLS.get(status, ("?", ""))
    return Text(symbol, style)


def _waiting_note(phase: PhaseState) -> Text:
    is_waiting = phase.status == "running" and phase.waiting_for
    note = f"waiting for {phase.waiting_for}" if is_waiting else ""
    return _highlighted(note)


def _highlighted(text: str) -> Text:
    return Text(printable_lines(text), "yellow")
