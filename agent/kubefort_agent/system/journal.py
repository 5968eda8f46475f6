"""Read the systemd journal of one unit."""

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
    """An entry of `journalctl --output=json`. A message that is not valid UTF-8 is a list of bytes.

    Attributes:
        from_run: The invocation ID of the unit whose process logged the entry.
        about_run: The invocation ID of the unit that an entry of systemd is about.
        failure: How the unit failed, in the entry in which systemd reports that.
    """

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
        if not self.message:
            return []
        text = self.message if isinstance(self.message, str) else bytes(self.message).decode(errors="replace")
        return [LogLine(self.time, line) for line in text.rstrip("\n").split("\n")]


async def read(unit: str, query: LogQuery) -> Log:
    """Yield the journal of a unit, oldest first."""
    until = [f"--until=@{await _start_time(unit):.6f}"] if query.previous else []
    if query.tail >= 0:
        start = await _tail_option(unit, query.tail, until)
    else:
        start = f"--since=@{query.since:.6f}"
    options = [start, *until]
    if query.follow:
        options.append("--follow")
    async with contextlib.aclosing(_entries(unit, *options)) as batches:
        async for batch in batches:
            lines: list[LogLine] = []
            for entry in batch:
                lines += [line for line in entry.lines if line.time > query.since]
            if lines:
                yield tuple(lines)


async def last_run(unit: str) -> Run:
    """Return the unit's newest run in this boot, or the one before it if only that one has failed.

    Return an empty Run if the journal has none. Raises KubefortError or OSError.
    """
    entries_by_run: dict[str, list[_JournalEntry]] = {}
    run_id = ""
    async for batch in _entries(unit, "--boot", lines=str(RUN_ENTRIES)):
        for entry in batch:
            # An entry has no ID if its process exited before journald looked it up. It belongs to the current run.
            run_id = entry.about_run or entry.from_run or run_id
            entries_by_run.setdefault(run_id, []).append(entry)
    if not entries_by_run:
        return Run()
    newest_ids = list(entries_by_run)[-2:]
    newest_runs = [_summarize_run(id, entries_by_run[id]) for id in newest_ids]
    failed_runs = [summary for summary in newest_runs if summary.failed]
    return failed_runs[-1] if failed_runs else newest_runs[-1]


def _summarize_run(id: str, entries: list[_JournalEntry]) -> Run:
    """Return a run with the lines of its processes, or with those of systemd (PID 1) if they logged nothing."""
    process_entries = [entry for entry in entries if entry.pid != "1"]
    lines: list[str] = []
    for entry in process_entries or entries:
        lines += [line.text for line in entry.lines]
    return Run(id, failed=any(entry.failure for entry in entries), lines=tuple(lines))


async def _tail_option(unit: str, count: int, until: list[str]) -> str:
    """Return the journalctl option that starts at the last `count` entries.

    It uses a cursor, because many entries may share a timestamp. --lines alone is not enough: with --since or --until,
    many journalctl versions do not show the last entries (systemd#26657).
    """
    option = f"--since=@{time.time():.6f}"
    if count:
        async for batch in _entries(unit, "--reverse", *until, lines=str(count)):
            option = f"--cursor={batch[-1].cursor}"
    return option


async def _entries(unit: str, *options: str, lines: str = "all") -> AsyncGenerator[list[_JournalEntry]]:
    """Yield batches of entries as journalctl prints them."""
    source = "_TRANSPORT=kernel" if unit == KERNEL else f"--unit={unit}"
    arguments = ("--quiet", "--all", "--output=json", f"--output-fields={_FIELDS}", source, f"--lines={lines}")
    unfinished_line = b""
    async with contextlib.aclosing(stream("journalctl", *arguments, *options)) as chunks:
        async for chunk in chunks:
            *complete_lines, unfinished_line = (unfinished_line + chunk).split(b"\n")
            if len(unfinished_line) > MAX_ENTRY_BYTES:
                # Drop the start of an oversized entry. Its remainder is not valid JSON, so it is skipped.
                unfinished_line = b" "
            decoded = [_decoded(line) for line in complete_lines]
            entries = [entry for entry in decoded if entry is not None]
            if entries:
                yield entries


def _decoded(entry: bytes) -> _JournalEntry | None:
    """Decode an entry. Return None for the remainder of an oversized entry."""
    try:
        return msgspec.json.decode(entry, type=_JournalEntry)
    except msgspec.MsgspecError:
        return None


async def _start_time(unit: str) -> float:
    """Return the Unix time at which the unit's main process last started, or the current time if it never did."""
    output = await run("systemctl", "show", "--property=ExecMainStartTimestampMonotonic", "--value", unit, timeout=30)
    started_monotonic = int(output.stdout.strip() or 0) / 1e6
    if started_monotonic == 0:
        return time.time()
    return time.time() - (time.monotonic() - started_monotonic)
