"""Decide which etcd snapshots expire on the coordinator, the hosts and S3 (docs/concepts/data-retention.md).

The rule reads names only, so it also covers snapshots that a coordinator restored from an older backup does not know.
"""

from __future__ import annotations

import calendar
import contextlib
import re
import time
from collections.abc import Iterable

_TIME = "%Y%m%dT%H%M%SZ"


def next_name(prefix: str, names: Iterable[str], now: float) -> str:
    """Return PREFIX-<time> for `now` (seconds since 1970), or a later time if `names` already has one as late.

    Names therefore sort in the order of creation, and a clock that was set back does not expire the newest snapshots.
    """
    for name in names:
        with contextlib.suppress(ValueError):
            now = max(now, calendar.timegm(time.strptime(name, f"{prefix}-{_TIME}")) + 1)
    return time.strftime(f"{prefix}-{_TIME}", time.gmtime(now))


def is_automatic(name: str) -> bool:
    """Return whether this is the name of a snapshot that was saved without one. Only those expire."""
    return re.fullmatch(r"etcd-[0-9]{8}T[0-9]{6}Z", name) is not None


def expired(names: Iterable[str], verified: Iterable[str], retention: int) -> set[str]:
    """Return the automatic snapshots among `names` that are older than `retention` verified automatic snapshots."""
    newest = sorted(filter(is_automatic, {*verified}))[-retention:]
    return {name for name in names if is_automatic(name) and len(newest) == retention and name < newest[0]}
