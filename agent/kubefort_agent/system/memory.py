"""Return memory to the kernel after a burst of work, because the agent is idle most of the time."""

import ctypes
import gc

_M_ARENA_MAX = -8  # malloc.h


def limit_arenas() -> None:
    """Limit glibc to two arenas, because each one retains its own free pages. Call this at startup."""
    try:
        ctypes.CDLL(None).mallopt(_M_ARENA_MAX, 2)
    except AttributeError, OSError:
        return


def release_free_memory() -> None:
    """Collect garbage and return the allocator's free pages to the kernel (glibc only)."""
    gc.collect()
    try:
        ctypes.CDLL(None).malloc_trim(0)
    except AttributeError, OSError:
        return
