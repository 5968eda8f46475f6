"""How fast hosts may fetch artifacts: an upgrade shall not take the network, or a disk, from those who work."""

from __future__ import annotations

from kubefort_coordinator.state.records import Records


def limit(records: Records) -> int:
    """Bytes a second for each host, as the operation that runs was told; 0: no limit."""
    said = (each.arguments.get("bandwidth") for each in records.operations() if each.state.status == "running")
    return min((each for each in said if isinstance(each, int) and each > 0), default=0)


class RateLimiter:
    """Shared by all that one host fetches at the same time. Time that was not used is not saved up."""

    def __init__(self) -> None:
        self._free = 0.0

    def delay(self, size: int, rate: int, now: float) -> float:
        """Seconds to wait before `size` bytes are sent at `rate` bytes a second; `now` by a monotonic clock."""
        begin = max(self._free, now)
        self._free = begin + size / rate
        return begin - now
