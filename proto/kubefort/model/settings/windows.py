"""Maintenance windows like "22:00-04:00", "Sat,Sun 08:00-20:00" or "Mon..Fri 22:00-04:00". Pure.

The days are those on which a window opens, written as in systemd.time(7). Times are in the caller's local time zone.
A window whose end time is not after its start time closes on the next day.

If the clock is changed, a window still lasts from the first time that the clock reaches its start until the first time
that it reaches its end. So it opens once a day. If the clock skips a whole window, that opens right after the change.
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from datetime import date, datetime, time, timedelta

from kubefort.errors import InvalidInput

DAYS = ("mon", "tue", "wed", "thu", "fri", "sat", "sun")
_SHAPE = re.compile(r"(?:(?P<days>[A-Za-z.,]+) +)?(?P<opens>\d\d?:\d\d)-(?P<closes>\d\d?:\d\d)")


@dataclass(frozen=True)
class Window:
    """A maintenance window. In `days`, 0 is Monday."""

    days: frozenset[int]
    opens: time
    closes: time

    def on(self, day: date) -> tuple[float, float] | None:
        """Return the opening and closing times as Unix times, or None if the window does not open on `day`."""
        if day.weekday() not in self.days:
            return None
        end = day if self.closes > self.opens else day + timedelta(days=1)
        first = datetime.combine(day, self.opens)
        last = datetime.combine(end, self.closes)
        opens = _reached(first)
        closes = _reached(last)
        return opens, closes if opens < closes else opens + (last - first).total_seconds()


def _reached(local: datetime) -> float:
    """Return the first moment at which the clock shows `local`, or jumps past it."""
    moment = min(local.replace(fold=fold).timestamp() for fold in (0, 1))
    while datetime.fromtimestamp(moment) < local:
        moment += 60
    return moment


def parse(text: str) -> Window:
    """Parse a maintenance window. Raises InvalidInput if the syntax is invalid."""
    found = _SHAPE.fullmatch(text.strip())
    try:
        if found is None:
            raise ValueError
        opens, closes = (datetime.strptime(found[name], "%H:%M").time() for name in ("opens", "closes"))
        return Window(frozenset(_days(found["days"] or "mon..sun")), opens, closes)
    except ValueError:
        raise InvalidInput(f"invalid maintenance window {text!r}", 'use the format "Sat,Sun 22:00-04:00"') from None


def _days(text: str) -> Iterable[int]:
    for part in text.lower().split(","):
        first, _, last = part.partition("..")
        begin = DAYS.index(first)
        end = DAYS.index(last or first)
        yield from (day % 7 for day in range(begin, (end if end >= begin else end + 7) + 1))


def next_opening(windows: Iterable[Window], now: datetime) -> datetime | None:
    """Return when the next window opens, or None if a window is open or there are no windows."""
    spans = _spans(windows, now, range(-1, 8))
    first = min((opens for opens, closes in spans if now.timestamp() < closes), default=None)
    return None if first is None or first <= now.timestamp() else datetime.fromtimestamp(first)


def opened(windows: Iterable[Window], now: datetime) -> datetime | None:
    """Return when the earliest of the windows that are open now opened, or None if all are closed."""
    starts = [opens for opens, closes in _spans(windows, now, (-1, 0)) if opens <= now.timestamp() < closes]
    return datetime.fromtimestamp(min(starts)) if starts else None


def _spans(windows: Iterable[Window], now: datetime, days: Sequence[int]) -> list[tuple[float, float]]:
    return [span for window in windows for day in days if (span := window.on(now.date() + timedelta(days=day)))]
