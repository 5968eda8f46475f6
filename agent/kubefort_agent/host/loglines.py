"""What all ways to read a log have in common: lines with their times, in portions of a bounded size."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator, Iterable, Iterator
from datetime import datetime

from kubefort.model.log import LogLine

Lines = tuple[LogLine, ...]
Log = AsyncGenerator[Lines, None]
"""Oldest first, in portions; none is read before it is asked for."""

BATCH_SIZE = 1 << 16
"""Characters after which a portion is full."""

MAX_LINE_LENGTH = 1 << 18
"""Characters of a line; a longer one becomes several."""


def parse_timestamp(stamp: str) -> float | None:
    """Seconds since 1970 of a time with any number of decimals (RFC 3339); None where it is none."""
    zone = "+00:00" if stamp.endswith("Z") else stamp[-6:]
    try:
        whole = datetime.fromisoformat(stamp[:19] + zone).timestamp()
        return whole + float(f"0{stamp[19:].removesuffix('Z').removesuffix(zone)}")
    except ValueError:
        return None


def batches(lines: Iterable[LogLine]) -> Iterator[Lines]:
    """All lines, a few at a time."""
    portion: list[LogLine] = []
    size = 0
    for line in lines:
        portion.append(line)
        size += len(line.text) + 50
        if size >= BATCH_SIZE:
            yield tuple(portion)
            portion, size = [], 0
    if portion:
        yield tuple(portion)


async def in_thread(some: Iterator[Lines]) -> Log:
    """The same, each portion made in a thread: reading may block."""
    while (portion := await asyncio.to_thread(next, some, None)) is not None:
        yield portion
