"""Return freed memory to the operating system, so that an idle coordinator stays as small as a new one."""

from __future__ import annotations

import asyncio
import contextlib
import ctypes
import gc
import time

OBJECTS_PER_HOST = 250
"""About how many objects a connected host adds for the garbage collector."""
_DEFAULT_THRESHOLDS = gc.get_threshold()


def trim() -> None:
    """Collect garbage and call malloc_trim(3), if the C library has it. A large fleet skips the old objects."""
    gc.collect(2 if gc.get_threshold() == _DEFAULT_THRESHOLDS else 1)
    with contextlib.suppress(OSError, AttributeError):
        ctypes.CDLL(None).malloc_trim(0)


def expect_hosts(count: int) -> None:
    """Make full garbage collections rarer in a large fleet, in which each stops the process for up to a second.

    Python would run one whenever the heap has grown by a quarter: a dozen times while the agents reconnect.
    """
    young, middle, old = _DEFAULT_THRESHOLDS
    gc.set_threshold(young, middle, max(old, count * OBJECTS_PER_HOST // (young * middle)))


class Trimmer:
    """Trims soon after a request, but spends at most 1% of the time on it."""

    def __init__(self) -> None:
        self._not_before = 0.0
        self._due = False

    def request(self) -> None:
        if not self._due:
            self._due = True
            asyncio.get_running_loop().call_later(max(0.0, self._not_before - time.monotonic()), self._trim)

    def _trim(self) -> None:
        used = time.thread_time()
        trim()
        self._not_before = time.monotonic() + 100 * (time.thread_time() - used)
        self._due = False
