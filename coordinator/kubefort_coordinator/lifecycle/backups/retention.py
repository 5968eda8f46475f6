"""Decide which etcd snapshots expire on the coordinator, the hosts and S3 (docs/concepts/data-retention.md).

A snapshot without a name of its own is called SERIES-TIME, and only newer snapshots of the same series expire it.
The rule reads names only, so it also covers snapshots that a coordinator restored from an older backup does not know.
"""

import calendar
import contextlib
import re
import time
from collections.abc import Iterable

SCHEDULED = "etcd"
MANUAL = "manual"
BEFORE_UPGRADE = "before-upgrade"
BEFORE_RESTORE = "before-restore"
AFTER_CHANGE = "after-change"
BEFORE_SHUTDOWN = "before-shutdown"
SERIES = (SCHEDULED, MANUAL, BEFORE_UPGRADE, BEFORE_RESTORE, AFTER_CHANGE, BEFORE_SHUTDOWN)

MAX_NAMED = 20
"""The most snapshots that can be saved with a name. They never expire, and they share a disk with etcd."""

_TIME_FORMAT = "%Y%m%dT%H%M%SZ"
_MAX_AHEAD_S = 2 * 86400.0


def next_name(prefix: str, names: Iterable[str], now: float) -> str:
    """Return PREFIX-<time> for `now` (seconds since 1970), or a later time if `names` already has one as late.

    Names therefore sort in the order of creation, and a clock that was set back does not expire the newest snapshots.
    """
    name_format = f"{prefix}-{_TIME_FORMAT}"
    timestamp = now
    for name in names:
        with contextlib.suppress(ValueError):  # the name has another prefix, or no time
            existing_timestamp = calendar.timegm(time.strptime(name, name_format))
            timestamp = max(timestamp, existing_timestamp + 1)
    return time.strftime(name_format, time.gmtime(timestamp))


def series_of(name: str) -> str | None:
    """Return the series of a snapshot, or None for a named snapshot, which never expires."""
    match = re.fullmatch(r"(.+)-[0-9]{8}T[0-9]{6}Z", name)
    if match is None or match[1] not in SERIES:
        return None
    return match[1]


def without_future(names: Iterable[str], now: float) -> list[str]:
    """Return `names` without those whose time is days ahead of `now`. These neither expire nor count until then.

    Either the clock is behind, and they are the newest, or it was ahead, and they would dictate all later names.
    """
    latest_time = time.strftime(_TIME_FORMAT, time.gmtime(now + _MAX_AHEAD_S))
    return [name for name in names if series_of(name) is None or _time_of(name) <= latest_time]


def _time_of(name: str) -> str:
    return name.rpartition("-")[2]


def expired(names: Iterable[str], verified: Iterable[str], retention: int) -> set[str]:
    """Return the snapshots among `names` that are older than `retention` verified snapshots of their series."""
    verified_names = set(verified)
    expired_names = set()
    for name in names:
        series = series_of(name)
        if series is None:
            continue
        newer_in_series = [
            candidate for candidate in verified_names if candidate > name and series_of(candidate) == series
        ]
        if len(newer_in_series) >= retention:
            expired_names.add(name)
    return expired_names
