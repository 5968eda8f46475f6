"""Read the systemd journal of one unit."""

from __future__ import annotations

import contextlib
import time
from collections.abc import AsyncGenerator
from dataclasses import dataclass

import msgspec
from kubefort.model.hosts.log import MAX_LINE_LENGTH, LogLine, LogQuery
from kubefort.system.process import run, stream

from kubefort_agent.system.log_lines import Log

MAX_ENTRY_BYTES = 4 * MAX_LINE_LENGTH
"""Longer entries are skipped."""

KERNEL = "kernel"
"""Stands for the kernel's messages in place of a unit."""

RUN_ENTRIES = 2000
"""Enough entries for a Go panic message, the goroutine dump that follows it, and the start of the next run."""

_FIELDS = "MESSAGE,_PID,_SYSTEMD_INVOCATION_ID,INVOCATION_ID,UNIT_RESULT"


@dataclass(frozen=True)
class Run:
    """One run of a unit: systemd's invocation ID, whether it ended in a failure, and what its processes logged."""

    id: str = ""
    failed: bool = False
    lines: tuple[str, ...] = ()


class _JournalEntry(msgspec.Struct):
    """An entry of `journalctl --output=json`. A message that is not valid UTF-8 is a list of bytes."""

    cursor: str = msgspec.field(name="__CURSOR")
    stamp: str = msgspec.field(name="__REALTIME_TIMESTAMP")
    message: str | list[int] | None = msgspec.field(name="MESSAGE", default=None)
    pid: str = msgspec.field(name="_PID", default="")
    from_run: str = msgspec.field(name="_SYSTEMD_INVOCATION_ID", default="")
    about_run: str = msgspec.field(name="INVOCATION_ID", default="")
    failure: str = msgspec.field(name="UNIT_RESULT", default="")

    @property
    def time(self) -> float:
        return int(self.stamp) / 1e6

    @property
    def lines(self) -> list[LogLine]:
        text = self.message if isinstance(self.message, str) else bytes(self.message or b"").decode(errors="replace")
        return [LogLine(self.time, line) for line in text.rstrip("\n").split("\n") if text]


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


async def last_run(unit: str) -> Run:
    """Return the unit's newest run in this boot, or the one before it if only that one has failed.

    The lines are systemd's only if the processes logged nothing. Raises KubefortError or OSError.
    """
    runs: dict[str, list[_JournalEntry]] = {}
    current = ""
    async for batch in _entries(unit, "--boot", lines=str(RUN_ENTRIES)):
        for entry in batch:
            current = entry.about_run or entry.from_run or current  # journald cannot look up a process that has exited
            runs.setdefault(current, []).append(entry)
    newest = [_run(id, runs[id]) for id in list(runs)[:-3:-1]]
    return next((each for each in newest if each.failed), newest[0] if newest else Run())


def _run(id: str, entries: list[_JournalEntry]) -> Run:
    own = [entry for entry in entries if entry.pid != "1"] or entries
    return Run(id, any(entry.failure for entry in entries), tuple(line.text for entry in own for line in entry.lines))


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


async def _entries(unit: str, *options: str, lines: str = "all") -> AsyncGenerator[list[_JournalEntry], None]:
    """Yield batches of entries as journalctl prints them."""
    source = "_TRANSPORT=kernel" if unit == KERNEL else f"--unit={unit}"
    arguments = ("--quiet", "--all", "--output=json", f"--output-fields={_FIELDS}", source, f"--lines={lines}")
    rest = b""
    async with contextlib.aclosing(stream("journalctl", *arguments, *options)) as chunks:
        async for chunk in chunks:
            *complete, rest = (rest + chunk).split(b"\n")
            rest = rest if len(rest) <= MAX_ENTRY_BYTES else b" "
            if entries := [entry for each in complete if (entry := _decoded(each)) is not None]:
                yield entries


def _decoded(entry: bytes) -> _JournalEntry | None:
    """Decode an entry. Return None for the remainder of an oversized entry."""
    try:
        return msgspec.json.decode(entry, type=_JournalEntry)
    except msgspec.MsgspecError:
        return None


async def _started(unit: str) -> float:
    """Return the Unix time at which the unit's main process last started, or the current time if it never did."""
    output = await run("systemctl", "show", "--property=ExecMainStartTimestampMonotonic", "--value", unit, timeout=30)
    since_boot = int(output.stdout.strip() or 0) / 1e6
    return time.time() - (time.monotonic() - since_boot if since_boot else 0.0)
