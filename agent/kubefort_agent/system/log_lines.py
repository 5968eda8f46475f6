"""Types and helpers shared by the log readers: timestamped lines in batches of bounded size."""

import asyncio
from collections.abc import AsyncGenerator, Iterable, Iterator
from datetime import datetime

from kubefort.model.hosts.log import LogLine

PODS = "var/log/pods"
"""The directory of the logs of pods, relative to the root."""

Lines = tuple[LogLine, ...]
Log = AsyncGenerator[Lines]
"""Batches of lines, oldest first, read on demand."""

BATCH_SIZE = 1 << 16
"""The size of a full batch, in characters."""
_LINE_OVERHEAD = 50
"""What each line counts in addition to its text."""
_DATE_AND_TIME_LENGTH = len("2006-01-02T15:04:05")


def parse_timestamp(stamp: str) -> float | None:
    """Parse an RFC 3339 timestamp with any number of decimals. Return Unix time, or None if it is invalid."""
    zone = "+00:00" if stamp.endswith("Z") else stamp[-len("+00:00") :]
    date_and_time = stamp[:_DATE_AND_TIME_LENGTH]
    decimals = stamp[_DATE_AND_TIME_LENGTH:].removesuffix("Z").removesuffix(zone)  # such as ".123", or empty
    try:
        return datetime.fromisoformat(date_and_time + zone).timestamp() + float(f"0{decimals}")
    except ValueError:
        return None


def batches(lines: Iterable[LogLine]) -> Iterator[Lines]:
    """Group lines into batches of about BATCH_SIZE characters."""
    batch: list[LogLine] = []
    size = 0
    for line in lines:
        batch.append(line)
        size += len(line.text) + _LINE_OVERHEAD
        if size >= BATCH_SIZE:
            yield tuple(batch)
            batch = []
            size = 0
    if batch:
        yield tuple(batch)


async def in_thread(source: Iterator[Lines]) -> Log:
    """Yield the batches, reading each one in a thread because reading may block."""
    while (batch := await asyncio.to_thread(next, source, None)) is not None:
        yield batch
