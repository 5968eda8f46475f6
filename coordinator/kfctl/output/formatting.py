"""Format tables, durations, sizes and JSON for output."""

from __future__ import annotations

import functools
import json
import time
from collections.abc import Iterable, Mapping, Sequence

import click
import msgspec
from kubefort.model.operations.operation import PhaseState
from kubefort.model.text import duration as duration
from kubefort.model.text import printable

_fields = functools.cache(msgspec.structs.fields)  # each call evaluates the annotations of the class


def columns(rows: Iterable[Sequence[str]], indent: str = "") -> str:
    """Format rows as left-aligned columns, two spaces apart."""
    table = [[printable(str(cell), 1 << 16) for cell in row] for row in rows]
    widths = [max(len(row[i]) for row in table) for i in range(len(table[0]))] if table else []
    return "\n".join(indent + "  ".join(c.ljust(w) for c, w in zip(row, widths, strict=True)).rstrip() for row in table)


def elapsed(phase: PhaseState) -> str:
    """Format the run time of a phase in seconds, up to now if it is running. Return "" if it has not started."""
    if not phase.started:
        return ""
    return f"{max(0.0, (phase.ended or time.time()) - phase.started):.0f}s"


def clock(seconds: float) -> str:
    """Format a Unix timestamp as local date and time."""
    return time.strftime("%Y-%m-%d %H:%M:%S", time.localtime(seconds))


def size(count: int) -> str:
    """Format a number of bytes, for example as 512 MiB."""
    number = float(count)
    units = ["B", "KiB", "MiB", "GiB", "TiB"]
    while number >= 1024 and len(units) > 1:
        number = number / 1024
        units = units[1:]
    return f"{number:.0f} {units[0]}"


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
        return {key: with_defaults(below) for key, below in value.items()}
    if isinstance(value, (list, tuple)):
        return [with_defaults(below) for below in value]
    return msgspec.to_builtins(value)


def echo_json(value: object) -> None:
    """Print one JSON document to standard output."""
    click.echo(json.dumps(with_defaults(value), indent=2))
