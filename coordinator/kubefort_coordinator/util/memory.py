"""Return freed memory to the operating system, so that an idle coordinator stays as small as a new one."""

from __future__ import annotations

import asyncio
import contextlib
import ctypes
import gc
import time


def trim() -> None:
    """Collect garbage and call malloc_trim(3), if the C library has it."""
    gc.collect()
    with contextlib.suppress(OSError, AttributeError):
        ctypes.CDLL(None).malloc_trim(0)


class Trimmer:
    """Trims soon after a request, but spends at most 1% of the time on it: a collection visits every host's objects."""

    def __init__(self) -> None:
        self._not_before, self._due = 0.0, False

    def request(self) -> None:
        if not self._due:
            self._due = True
            asyncio.get_running_loop().call_later(max(0.0, self._not_before - time.monotonic()), self._trim)

    def _trim(self) -> None:
        used = time.thread_time()
        trim()
        self._not_before, self._due = time.monotonic() + 100 * (time.thread_time() - used), False
