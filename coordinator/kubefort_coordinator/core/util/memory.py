"""Return freed memory to the operating system, so that an idle coordinator stays as small as a new one."""

import asyncio
import contextlib
import ctypes
import gc
import time

OBJECTS_PER_HOST = 250
"""About how many objects a connected host adds for the garbage collector."""
_DEFAULT_THRESHOLDS = gc.get_threshold()
_PAUSE_FACTOR = 100
"""After a trim, the next one waits this many times as long as it took."""


def trim() -> None:
    """Collect garbage and call malloc_trim(3), if the C library has it. A large fleet skips the old objects."""
    is_large_fleet = gc.get_threshold() != _DEFAULT_THRESHOLDS  # see expect_hosts
    gc.collect(generation=1 if is_large_fleet else 2)
    with contextlib.suppress(OSError, AttributeError):
        ctypes.CDLL(None).malloc_trim(0)


def expect_hosts(count: int) -> None:
    """Make full garbage collections rarer in a large fleet, in which each stops the process for up to a second.

    Python would run one whenever the heap has grown by a quarter: a dozen times while the agents reconnect.
    """
    young, middle, old = _DEFAULT_THRESHOLDS
    # The third threshold counts collections of the middle generation, each of which follows this many new objects.
    objects_per_collection = young * middle
    collections_for_fleet = count * OBJECTS_PER_HOST // objects_per_collection
    gc.set_threshold(young, middle, max(old, collections_for_fleet))


class Trimmer:
    """Trims soon after a request, but spends at most 1% of the time on it."""

    def __init__(self) -> None:
        self._not_before = 0.0
        self._is_scheduled = False

    def request(self) -> None:
        if self._is_scheduled:
            return
        self._is_scheduled = True
        delay = max(0.0, self._not_before - time.monotonic())
        asyncio.get_running_loop().call_later(delay, self._trim)

    def _trim(self) -> None:
        cpu_before = time.thread_time()
        trim()
        cpu_seconds = time.thread_time() - cpu_before
        self._not_before = time.monotonic() + _PAUSE_FACTOR * cpu_seconds
        self._is_scheduled = False
