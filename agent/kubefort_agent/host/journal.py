"""Read the systemd journal of one unit."""

from __future__ import annotations

import contextlib
import time
from collections.abc import AsyncGenerator

import msgspec
from kubefort.model.log import MAX_LINE_LENGTH, LogLine, LogQuery
from kubefort.system.process import run, stream

from kubefort_agent.host.loglines import Log

MAX_ENTRY_BYTES = 4 * MAX_LINE_LENGTH
"""Longer entries are skipped."""

KERNEL = "kernel"
"""Stands for the kernel's messages in place of a unit."""


class _Entry(msgspec.Struct):
    """An entry of `journalctl --output=json`. A message that is not valid UTF-8 is a list of bytes."""

    cursor: str = msgspec.field(name="__CURSOR")
    stamp: str = msgspec.field(name="__REALTIME_TIMESTAMP")
    message: str | list[int] | None = msgspec.field(name="MESSAGE", default=None)

    @property
    def time(self) -> float:
        return int(self.stamp) / 1e6

    @property
    def lines(self) -> list[LogLine]:
        text = self.message if isinstance(self.message, str) else bytes(self.message or b"").decode(errors="replace")
        return [LogLine(self.time, line) for line in text.splitlines()]


async def read(unit: str, query: LogQuery) -> Log:
    """Yield the journal of a unit, oldest first."""
    until = [f"--until=@{await _started(unit):.6f}"] if query.previous else []
    if query.tail >= 0:
        begin = await _tail(unit, query.tail, until)
    else:
        begin = f"--since=@{query.since:.6f}"
    async with contextlib.aclosing(_entries(unit, begin, *until, *(["--follow"] if query.follow else []))) as batches:
        async for batch in batches:
            if lines := tuple(line for entry in batch for line in entry.lines if line.time > query.since):
                yield lines


async def _tail(unit: str, count: int, until: list[str]) -> str:
    """Return the journalctl option that starts at the last `count` entries.

    It uses a cursor, because many entries may share a timestamp. --lines alone is not enough: with --since or --until,
    many journalctl versions do not show the last entries (systemd#26657).
    """
    begin = f"--since=@{time.time():.6f}"
    if count:
        async for batch in _entries(unit, "--reverse", *until, lines=str(count)):
            begin = f"--cursor={batch[-1].cursor}"
    return begin


async def _entries(unit: str, *options: str, lines: str = "all") -> AsyncGenerator[list[_Entry], None]:
    """Yield batches of entries as journalctl prints them."""
    source = "_TRANSPORT=kernel" if unit == KERNEL else f"--unit={unit}"
    arguments = ("--quiet", "--all", "--output=json", "--output-fields=MESSAGE", source, f"--lines={lines}")
    rest = b""
    async with contextlib.aclosing(stream("journalctl", *arguments, *options)) as chunks:
        async for chunk in chunks:
            *complete, rest = (rest + chunk).split(b"\n")
            rest = rest if len(rest) <= MAX_ENTRY_BYTES else b" "
            if entries := [entry for each in complete if (entry := _decoded(each)) is not None]:
                yield entries


def _decoded(entry: bytes) -> _Entry | None:
    """Decode an entry. Return None for the remainder of an oversized entry."""
    try:
        return msgspec.json.decode(entry, type=_Entry)
    except msgspec.MsgspecError:
        return None


async def _started(unit: str) -> float:
    """Return the Unix time at which the unit's main process last started, or the current time if it never did."""
    output = await run("systemctl", "show", "--property=ExecMainStartTimestampMonotonic", "--value", unit, timeout=30)
    since_boot = int(output.stdout.strip() or 0) / 1e6
    return time.time() - (time.monotonic() - since_boot if since_boot else 0.0)
