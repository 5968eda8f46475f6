"""The token bucket behind the limits on what a client sends and asks for."""

import asyncio
import time
import types
from collections.abc import Callable, Coroutine, Generator
from typing import Any, cast

MAX_DEBT_S = 10.0


class TokenBucket:
    """Holds `burst` units and gains `rate` units per second. It can go into debt, for at most MAX_DEBT_S seconds."""

    def __init__(self, rate: float, burst: float, monotonic: Callable[[], float] = time.monotonic) -> None:
        self._rate = rate
        self._burst = burst
        self._monotonic = monotonic
        self._balance = burst
        self._updated = monotonic()
        self._queue = asyncio.Lock()

    def charge(self, cost: float) -> None:
        """Spend `cost` without waiting. The cost of received bytes is known only afterwards."""
        now = self._monotonic()
        if now > self._updated:  # the rate can be infinite, and 0 times infinity is NaN
            gained = (now - self._updated) * self._rate
            self._balance = min(self._burst, self._balance + gained)
        else:
            self._balance = min(self._burst, self._balance)
        lowest_balance = -MAX_DEBT_S * self._rate
        self._balance = max(self._balance - cost, lowest_balance)
        self._updated = now

    def delay(self) -> float:
        """Return the seconds until the debt is paid."""
        self.charge(0)  # adds what was gained since the last call
        return -self._balance / self._rate if self._balance < 0 else 0.0

    async def spend(self, cost: float) -> None:
        """Wait for the budget, in order of arrival, and spend `cost`. A cancelled wait costs nothing."""
        async with self._queue:
            while delay := self.delay():  # noqa: ASYNC110 - the delay is computed, not polled
                await asyncio.sleep(delay)
            self.charge(cost)

    @types.coroutine
    def timed[T](self, work: Coroutine[Any, Any, T]) -> Generator[Any, Any, T]:
        """Await `work`, and charge the seconds for which it keeps the event loop from doing anything else.

        This does by hand what `await` does, so that it can time each step that `work` runs between two suspensions.
        """
        resume: Callable[[Any], Any] = work.send
        resume_with: Any = None
        while True:
            # Run `work` until it is suspended or returns.
            began = time.perf_counter()
            try:
                awaited_future = resume(resume_with)
            except StopIteration as finished:
                return cast(T, finished.value)
            finally:
                self.charge(time.perf_counter() - began)

            # Pass what it waits for to the event loop. The answer, or an exception such as a cancellation, resumes it.
            try:
                resume_with = yield awaited_future
                resume = work.send
            except BaseException as error:  # noqa: BLE001 - it is raised inside `work`
                resume_with = error
                resume = work.throw
