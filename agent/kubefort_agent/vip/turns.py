"""Let the backups take turns, so that only one of them takes the address. Times are in seconds.

Kubefort gives its routers the priorities 254, 253, and so on, because that makes planned moves fast. Their skew times
then differ by 0.4 ms, which is less than it takes to claim the address and advertise.
"""

from __future__ import annotations

_HIGHEST = 254
# Lower priorities were chosen for another reason, and their skew times keep them apart.
_LOWEST = 246
# The last turn must come before the skew time of an unhealthy router, which is 0.4 intervals.
_LAST_TURN = 3


def _turn(own: int, master: int) -> int:
    """Return how many backups come before the router with priority `own`, at most _LAST_TURN."""
    return max(0, min(_HIGHEST - own - (own < master <= _HIGHEST), _LAST_TURN))


def after_silence(own: int, master: int, interval: float) -> float:
    """Return what to add to the master down interval. The first backup adds nothing, so failover is no slower."""
    return _turn(own, master) * interval / 10 if own >= _LOWEST else 0.0


def after_failed_check(own: int, master: int, interval: float) -> float:
    """Return how long to wait, besides the skew time, after a master with this configured priority became unhealthy."""
    return interval + _turn(own, master) * interval / 4


def after_slow_check(own: int, master: int) -> float:
    """Return how long to wait for the earlier backups to relieve a slow master. Each must first set up forwarding."""
    return _turn(own, master) * 0.2
