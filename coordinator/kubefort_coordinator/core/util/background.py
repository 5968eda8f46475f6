"""Run work that outlives the request that started it, so that the request need not wait for it."""

import asyncio
import time
from collections.abc import Awaitable, Callable, Coroutine
from typing import Any

_TASKS: set[asyncio.Task[Any]] = set()
"""The event loop keeps only weak references."""


def start[T](work: Coroutine[Any, Any, T]) -> asyncio.Task[T]:
    """Start work that ends by itself. Its exception is dropped unless a caller still waits for the task."""
    task = asyncio.create_task(work)
    _TASKS.add(task)
    task.add_done_callback(_TASKS.discard)
    task.add_done_callback(_retrieve_exception)
    return task


def _retrieve_exception(task: asyncio.Task[Any]) -> None:
    """Keep asyncio from logging that the exception of a task was never retrieved."""
    if not task.cancelled():
        task.exception()


class Latest[T]:
    """The newest result of some work. `age` is the number of seconds since that run began."""

    def __init__(self) -> None:
        self.result: T | None = None
        self._began = float("-inf")
        self._task: asyncio.Task[T] | None = None

    @property
    def age(self) -> float:
        return time.monotonic() - self._began

    def refresh(self, work: Callable[[], Awaitable[T]], *, share: bool = True) -> asyncio.Task[T]:
        """Start a run of `work`, and return its task. With `share`, return the run in progress instead, if any."""

        async def run() -> T:
            began = time.monotonic()
            result = await work()
            if began >= self._began:  # a slow run must not replace the result of one that began later
                self.result = result
                self._began = began
            return result

        if not share or self._task is None or self._task.done():
            self._task = start(run())
        return self._task
