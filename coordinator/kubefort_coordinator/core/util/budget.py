"""The token bucket behind the limits on what a client sends and asks for."""

from __future__ import annotations

import asyncio
import time
import types
from collections.abc import Callable, Coroutine, Generator
from typing import Any, TypeVar, cast

T = TypeVar("T")

MAX_DEBT_S = 10.0


class TokenBucket:
    """Holds `burst` units and gains `rate` units per second. It can go into debt, for at most MAX_DEBT_S seconds."""

    def __init__(self, rate: float, burst: float, monotonic: Callable[[], float] = time.monotonic) -> None:
        self._rate = rate
        self._burst = burst
        self._monotonic = monotonic
        self._left = burst
        self._updated = monotonic()
        self._turn = asyncio.Lock()

    def charge(self, cost: float) -> None:
        """Spend `cost` without waiting. The cost of received bytes is known only afterwards."""
        now = self._monotonic()
        gained = (now - self._updated) * self._rate if now > self._updated else 0.0  # the rate can be infinite
        self._left = max(min(self._burst, self._left + gained) - cost, -MAX_DEBT_S * self._rate)
        self._updated = now

    def delay(self) -> float:
        """Return the seconds until the debt is paid."""
        self.charge(0)
        return -self._left / self._rate if self._left < 0 else 0.0

    async def spend(self, cost: float) -> None:
        """Wait for the budget, in order of arrival, and spend `cost`. A cancelled wait costs nothing."""
        async with self._turn:
            while delay := self.delay():  # noqa: ASYNC110 - the delay is computed, not polled
                await asyncio.sleep(delay)
            self.charge(cost)

    @types.coroutine
    def timed(self, work: Coroutine[Any, Any, T]) -> Generator[Any, Any, T]:
        """Await `work`, and charge the seconds for which it keeps the event loop from doing anything else."""
        resume: Callable[[Any], Any] = work.send
        value: Any = None
        while True:
            began = time.perf_counter()
            try:
                awaited = resume(value)
            except StopIteration as done:
                return cast(T, done.value)
            finally:
                self.charge(time.perf_counter() - began)
            try:
                resume = work.send
                value = yield awaited
            except BaseException as error:  # noqa: BLE001 - it is raised inside `work`
                resume = work.throw
                value = error
