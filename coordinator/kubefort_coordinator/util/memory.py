"""Return freed memory to the operating system, so that an idle coordinator stays as small as a new one."""

from __future__ import annotations

import contextlib
import ctypes
import gc


def trim() -> None:
    """Collect garbage and call malloc_trim(3), if the C library has it."""
    gc.collect()
    with contextlib.suppress(OSError, AttributeError):
        ctypes.CDLL(None).malloc_trim(0)
