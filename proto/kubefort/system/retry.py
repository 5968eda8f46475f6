"""Timeouts and exponential backoff."""

from __future__ import annotations

import asyncio
import random
from collections.abc import Awaitable, Iterator
from typing import TypeVar

T = TypeVar("T")


async def within(seconds: float, work: Awaitable[T]) -> T:
    """Await `work` for at most `seconds`; then cancel it and raise TimeoutError (the builtin, on every Python).

    Unlike asyncio.wait_for before 3.12, a result that arrives together with the deadline is not lost.
    """
    task = asyncio.ensure_future(work)
    try:
        done, _ = await asyncio.wait({task}, timeout=seconds)
    except asyncio.CancelledError:
        task.cancel()
        await asyncio.wait({task}, timeout=5.0)
        raise
    if not done:
        task.cancel()
        await asyncio.wait({task}, timeout=5.0)
        raise TimeoutError
    return task.result()


async def unless(event: asyncio.Event, work: Awaitable[object]) -> bool:
    """Await `work`, but cancel it once `event` is set. Return whether it finished, after it has ended in either way."""
    task = asyncio.ensure_future(work)
    happened = asyncio.ensure_future(event.wait())
    try:
        done, _ = await asyncio.wait({task, happened}, return_when=asyncio.FIRST_COMPLETED)
    finally:
        happened.cancel()
        if task.cancel():
            await asyncio.wait({task})
    if task in done:
        task.result()
    return task in done


def backoff(first: float, most: float, factor: float = 2.0) -> Iterator[float]:
    """Yield delays in seconds that grow from `first` to `most`, each randomized to 50-100% of its value."""
    pause = first
    while True:
        yield pause * random.uniform(0.5, 1.0)  # noqa: S311 - jitter, not a secret
        pause = min(most, pause * factor)
