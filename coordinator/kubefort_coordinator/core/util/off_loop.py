"""Let synchronous code, such as an operation's check, use the result of slow work without blocking the event loop.

Such code must not be suspended: nothing may change between its checks and its writes. So it is abandoned when it
needs a result, the work runs in a thread, and the code then runs again from its start, on the current state.
"""

import asyncio
from collections.abc import Callable, Hashable
from contextvars import ContextVar
from typing import Any

_RESULTS: ContextVar[dict[Hashable, Any] | None] = ContextVar("results", default=None)


class _ResultMissing(Exception):
    """Abandons the function that `run` has called, because it needs a `result` that is not known yet."""

    def __init__(self, key: Hashable, work: Callable[[], Any]) -> None:
        super().__init__(key, work)
        self.key = key
        self.work = work


async def run[T](function: Callable[[], T]) -> T:
    """Call `function` in the event loop, and again after each `result` that it had to wait for."""
    results: dict[Hashable, Any] = {}
    while True:
        token = _RESULTS.set(results)
        try:
            return function()
        except _ResultMissing as missing:
            key = missing.key
            work = missing.work
        finally:
            _RESULTS.reset(token)
        results[key] = await asyncio.to_thread(work)


def result[T](key: Hashable, work: Callable[[], T]) -> T:
    """Return the result of `work`, which blocks. `key` names all of its inputs. Outside of `run`, just call it."""
    results: dict[Hashable, T] | None = _RESULTS.get()
    if results is None:
        return work()
    if key not in results:
        raise _ResultMissing(key, work)
    return results[key]
