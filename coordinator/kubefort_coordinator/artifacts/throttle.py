"""Limit artifact downloads, so that an upgrade does not starve workloads of network or disk bandwidth."""

from __future__ import annotations

from kubefort_coordinator.state.records import Records


def limit(records: Records) -> int:
    """Return the per-host limit that the running operations request, in bytes per second, or 0 for no limit."""
    limits = (each.arguments.get("bandwidth") for each in records.operations() if each.state.status == "running")
    return min((each for each in limits if isinstance(each, int) and each > 0), default=0)


class RateLimiter:
    """Rate limiter shared by all concurrent downloads of one host. Idle time earns no burst."""

    def __init__(self) -> None:
        self._free = 0.0

    def delay(self, size: int, rate: int, now: float) -> float:
        """Return the seconds to wait before sending `size` bytes at `rate` bytes per second. `now` is monotonic."""
        begin = max(self._free, now)
        self._free = begin + size / rate
        return begin - now
