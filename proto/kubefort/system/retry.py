"""Timeouts and exponential backoff."""

import asyncio
import random
from collections.abc import Awaitable, Iterator

_CANCELLATION_S = 5.0
"""The most seconds to wait for work to end after it was cancelled."""


async def within[T](seconds: float, work: Awaitable[T]) -> T:
    """Await `work` for at most `seconds`; then cancel it and raise TimeoutError.

    Unlike asyncio.wait_for, this does not wait without end for work that ignores its cancellation.
    """
    task = asyncio.ensure_future(work)
    try:
        done, _ = await asyncio.wait({task}, timeout=seconds)
    except asyncio.CancelledError:
        task.cancel()
        await asyncio.wait({task}, timeout=_CANCELLATION_S)
        raise
    if not done:
        task.cancel()
        await asyncio.wait({task}, timeout=_CANCELLATION_S)
        raise TimeoutError
    return task.result()


async def unless(event: asyncio.Event, work: Awaitable[object]) -> bool:
    """Await `work`, but cancel it once `event` is set, and wait until it has ended. Return whether it finished."""
    task = asyncio.ensure_future(work)
    event_is_set = asyncio.ensure_future(event.wait())
    try:
        done, _ = await asyncio.wait({task, event_is_set}, return_when=asyncio.FIRST_COMPLETED)
    finally:
        event_is_set.cancel()
        was_running = task.cancel()
        if was_running:
            await asyncio.wait({task})
    if task not in done:
        return False
    task.result()  # raises the error of the work, if any
    return True


def backoff(first: float, most: float, factor: float = 2.0) -> Iterator[float]:
    """Yield delays in seconds that grow from `first` to `most`, each randomized to 50-100% of its value."""
    pause = first
    while True:
        yield pause * random.uniform(0.5, 1.0)  # noqa: S311 - jitter, not a secret
        pause = min(most, pause * factor)
