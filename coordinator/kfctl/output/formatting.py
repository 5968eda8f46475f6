"""Format tables, durations, sizes and JSON for output."""

import functools
import json
import time
from collections.abc import Iterable, Mapping, Sequence

import click
import msgspec
from kubefort.model.operations.operation import PhaseState
from kubefort.model.text import duration as duration
from kubefort.model.text import printable

_MAX_CELL_LENGTH = 1 << 16
_fields = functools.cache(msgspec.structs.fields)  # each call evaluates the annotations of the class


def columns(rows: Iterable[Sequence[str]], indent: str = "") -> str:
    """Format rows as left-aligned columns, two spaces apart."""
    table = []
    for row in rows:
        table.append([printable(str(cell), _MAX_CELL_LENGTH) for cell in row])
    widths = [max(map(len, column)) for column in zip(*table, strict=True)]
    lines = []
    for cells in table:
        padded = [cell.ljust(width) for cell, width in zip(cells, widths, strict=True)]
        lines.append(indent + "  ".join(padded).rstrip())
    return "\n".join(lines)


def elapsed(phase: PhaseState) -> str:
    """Format the run time of a phase in seconds, up to now if it is running. Return "" if it has not started."""
    if not phase.started:
        return ""
    end = phase.ended or time.time()
    return f"{max(0.0, end - phase.started):.0f}s"


def closing_note(phase: PhaseState) -> str:
    """Format what a finished phase has to tell the operator, as indented lines of their own.

    The text gets no capital and no full stop, because it may begin with a host's name, or end with a flag to copy.
    """
    return "  Note: " + phase.warnings.replace("\n", "\n  ")


def clock(seconds: float) -> str:
    """Format a Unix timestamp as local date and time."""
    return time.strftime("%Y-%m-%d %H:%M:%S", time.localtime(seconds))


def size(count: int) -> str:
    """Format a number of bytes, for example as 512 MiB."""
    number = float(count)
    for unit in ("B", "KiB", "MiB", "GiB"):
        if number < 1024:
            return f"{number:.0f} {unit}"
        number /= 1024
    return f"{number:.0f} TiB"


def print_result(output: str, text: str, status: str, **values: object) -> None:
    """Print the result of a single-step command: `text`, or {"status": ..., **values} for JSON output."""
    if output == "json":
        echo_json({"status": status, **values})
    else:
        click.echo(text)


def with_defaults(value: object) -> object:
    """Convert a value to JSON types, including the default values that documents omit, so scripts find every key."""
    if isinstance(value, msgspec.Struct):
        fields = _fields(type(value))
        return {field.encode_name: with_defaults(getattr(value, field.name)) for field in fields}
    if isinstance(value, Mapping):
        return {key: with_defaults(item) for key, item in value.items()}
    if isinstance(value, (list, tuple)):
        return [with_defaults(item) for item in value]
    return msgspec.to_builtins(value)


def echo_json(value: object) -> None:
    """Print one JSON document to standard output."""
    click.echo(json.dumps(with_defaults(value), indent=2))
