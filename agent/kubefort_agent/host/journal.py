"""systemd's journal of one unit."""

from __future__ import annotations

import contextlib
import time
from collections.abc import AsyncGenerator

import msgspec
from kubefort.model.log import LogLine, LogQuery
from kubefort.system.process import run, stream

from kubefort_agent.host.loglines import MAX_LINE_LENGTH, Log

MAX_ENTRIES = 4 * MAX_LINE_LENGTH
"""Bytes of an entry; a longer one is left out."""


class _Entry(msgspec.Struct):
    """An entry as `journalctl --output=json` has it; what is no UTF-8 text is a list of bytes."""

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
    """What the journal has of a unit, oldest first."""
    until = [f"--until=@{await _started(unit):.6f}"] if query.previous else []
    if query.tail >= 0:
        begin = await _tail(unit, query.tail, until)
    else:
        begin = f"--since=@{query.since:.6f}"
    async with contextlib.aclosing(_entries(unit, begin, *until, *(["--follow"] if query.follow else []))) as portions:
        async for portion in portions:
            if lines := tuple(line for entry in portion for line in entry.lines if line.time > query.since):
                yield lines


async def _tail(unit: str, count: int, until: list[str]) -> str:
    """The option with which the last `count` entries begin: by a cursor, since many may have the same time. Not by
    --lines alone: with --since or --until, many versions of journalctl show others than the last (systemd#26657)."""
    begin = f"--since=@{time.time():.6f}"
    if count:
        async for portion in _entries(unit, "--reverse", *until, lines=str(count)):
            begin = f"--cursor={portion[-1].cursor}"
    return begin


async def _entries(unit: str, *options: str, lines: str = "all") -> AsyncGenerator[list[_Entry], None]:
    """Entries, in portions as journalctl prints them."""
    arguments = ("--quiet", "--all", "--output=json", "--output-fields=MESSAGE", f"--unit={unit}", f"--lines={lines}")
    rest = b""
    async with contextlib.aclosing(stream("journalctl", *arguments, *options)) as pieces:
        async for piece in pieces:
            *whole, rest = (rest + piece).split(b"\n")
            rest = rest if len(rest) <= MAX_ENTRIES else b" "
            if entries := [entry for each in whole if (entry := _decoded(each)) is not None]:
                yield entries


def _decoded(entry: bytes) -> _Entry | None:
    """None for the end of one that is too long."""
    try:
        return msgspec.json.decode(entry, type=_Entry)
    except msgspec.MsgspecError:
        return None


async def _started(unit: str) -> float:
    """When a unit's program was last started, seconds since 1970; now, where it never was."""
    said = await run("systemctl", "show", "--property=ExecMainStartTimestampMonotonic", "--value", unit, timeout=30)
    since_boot = int(said.stdout.strip() or 0) / 1e6
    return time.time() - (time.monotonic() - since_boot if since_boot else 0.0)
