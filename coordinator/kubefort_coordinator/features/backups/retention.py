"""Decide which etcd snapshots expire on the coordinator, the hosts and S3 (docs/concepts/data-retention.md).

A snapshot without a name of its own is called SERIES-TIME, and only newer snapshots of the same series expire it.
The rule reads names only, so it also covers snapshots that a coordinator restored from an older backup does not know.
"""

from __future__ import annotations

import calendar
import contextlib
import re
import time
from collections.abc import Iterable

SERIES = ("etcd", "manual", "before-upgrade", "before-restore", "after-change", "before-shutdown")
SCHEDULED, MANUAL, BEFORE_UPGRADE, BEFORE_RESTORE, AFTER_CHANGE, BEFORE_SHUTDOWN = SERIES

MAX_NAMED = 20
"""The most snapshots that can be saved with a name. They never expire, and they share a disk with etcd."""

_TIME = "%Y%m%dT%H%M%SZ"
_MAX_AHEAD_S = 2 * 86400.0


def next_name(prefix: str, names: Iterable[str], now: float) -> str:
    """Return PREFIX-<time> for `now` (seconds since 1970), or a later time if `names` already has one as late.

    Names therefore sort in the order of creation, and a clock that was set back does not expire the newest snapshots.
    """
    for name in names:
        with contextlib.suppress(ValueError):
            now = max(now, calendar.timegm(time.strptime(name, f"{prefix}-{_TIME}")) + 1)
    return time.strftime(f"{prefix}-{_TIME}", time.gmtime(now))


def series_of(name: str) -> str:
    """Return the series of a snapshot, or "" for one that never expires."""
    match = re.fullmatch(r"(.+)-[0-9]{8}T[0-9]{6}Z", name)
    return match[1] if match and match[1] in SERIES else ""


def current(names: Iterable[str], now: float) -> list[str]:
    """Return `names` without those that are days ahead of `now`, which neither expire nor count until then.

    Either the clock is behind, and they are the newest, or it was ahead, and they would dictate all later names.
    """
    limit = time.strftime(_TIME, time.gmtime(now + _MAX_AHEAD_S))
    return [name for name in names if not series_of(name) or name.rpartition("-")[2] <= limit]


def expired(names: Iterable[str], verified: Iterable[str], retention: int) -> set[str]:
    """Return the snapshots among `names` that are older than `retention` verified snapshots of their series."""
    good = set(verified)
    return {
        name
        for name in names
        if (series := series_of(name)) and sum(each > name and series_of(each) == series for each in good) >= retention
    }
