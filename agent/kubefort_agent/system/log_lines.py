"""Types and helpers shared by the log readers: timestamped lines in batches of bounded size."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator, Iterable, Iterator
from datetime import datetime

from kubefort.model.hosts.log import LogLine

PODS = "var/log/pods"
"""The directory of the logs of pods, relative to the root."""

Lines = tuple[LogLine, ...]
Log = AsyncGenerator[Lines, None]
"""Batches of lines, oldest first, read on demand."""

BATCH_SIZE = 1 << 16
"""The size of a full batch, in characters."""


def parse_timestamp(stamp: str) -> float | None:
    """Parse an RFC 3339 timestamp with any number of decimals. Return Unix time, or None if it is invalid."""
    zone = "+00:00" if stamp.endswith("Z") else stamp[-6:]
    try:
        whole = datetime.fromisoformat(stamp[:19] + zone).timestamp()
        return whole + float(f"0{stamp[19:].removesuffix('Z').removesuffix(zone)}")
    except ValueError:
        return None


def batches(lines: Iterable[LogLine]) -> Iterator[Lines]:
    """Group lines into batches of about BATCH_SIZE characters."""
    batch: list[LogLine] = []
    size = 0
    for line in lines:
        batch.append(line)
        size += len(line.text) + 50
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
