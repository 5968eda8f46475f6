"""What one host may cost the coordinator. A host that exceeds a budget is slowed down; nothing that it sent is lost."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable
from dataclasses import dataclass, field

UNIT_BYTES = 4096
"""A message costs one unit, and one more for each UNIT_BYTES."""
MAX_DEBT_S = 10.0


class Budget:
    """A token bucket that holds `burst` units and gains `rate` units per second."""

    def __init__(self, rate: float, burst: float, monotonic: Callable[[], float] = time.monotonic) -> None:
        self._rate, self._burst, self._monotonic = rate, burst, monotonic
        self._left, self._updated = burst, monotonic()
        self._turn = asyncio.Lock()

    def take(self, cost: float) -> float:
        """Spend `cost` and return 0, or spend nothing and return the seconds until the debt is paid."""
        now = self._monotonic()
        self._left, self._updated = min(self._burst, self._left + (now - self._updated) * self._rate), now
        if self._left < 0:
            return -self._left / self._rate
        self._left = max(self._left - cost, -MAX_DEBT_S * self._rate)
        return 0.0

    async def spend(self, cost: float) -> None:
        """Wait for the budget, in order of arrival, and spend `cost`. A cancelled wait costs nothing."""
        async with self._turn:
            while delay := self.take(cost):  # noqa: ASYNC110 - the delay is computed, not polled
                await asyncio.sleep(delay)


@dataclass
class HostBudgets:
    """The budgets of one host. The bursts cover a join, or the events that queued up while the host was disconnected.

    Attributes:
        reports: Statuses and events, in units.
        peak: The same reports. It spreads their burst over a few seconds, so that other clients are served meanwhile.
        calls: RPCs, in units.
        logs: Log lines that an operator requested, in units.
        downloads: Artifacts, in bytes.
        sessions: Connect calls. A new one can overlap with some whose connection is dead but has not timed out.
    """

    reports: Budget = field(default_factory=lambda: Budget(10, 600))
    peak: Budget = field(default_factory=lambda: Budget(150, 100))
    calls: Budget = field(default_factory=lambda: Budget(10, 400))
    logs: Budget = field(default_factory=lambda: Budget(2048, 8192))
    downloads: Budget = field(default_factory=lambda: Budget(32 << 20, 2 << 30))
    sessions: asyncio.Semaphore = field(default_factory=lambda: asyncio.Semaphore(4))
