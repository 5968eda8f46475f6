"""Maintenance windows like "22:00-04:00", "Sat,Sun 08:00-20:00" or "Mon..Fri 22:00-04:00". Pure.

The days are those on which a window opens, written as in systemd.time(7). Times are in the caller's local time zone.
A window whose end time is not after its start time closes on the next day.
"""

from __future__ import annotations

import re
from collections.abc import Iterable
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

    def on(self, day: date) -> tuple[datetime, datetime] | None:
        """Return the opening and closing times, or None if the window does not open on `day`."""
        if day.weekday() not in self.days:
            return None
        end = day if self.closes > self.opens else day + timedelta(days=1)
        return datetime.combine(day, self.opens), datetime.combine(end, self.closes)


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
        begin, end = DAYS.index(first), DAYS.index(last or first)
        yield from (day % 7 for day in range(begin, (end if end >= begin else end + 7) + 1))


def next_opening(windows: Iterable[Window], now: datetime) -> datetime | None:
    """Return when the next window opens, or None if a window is open or there are no windows."""
    opening = None
    for window in windows:
        for days in range(-1, 8):
            span = window.on(now.date() + timedelta(days=days))
            if span and span[0] <= now < span[1]:
                return None
            if span and span[0] > now:
                opening = min(opening or span[0], span[0])
    return opening


def opened(windows: Iterable[Window], now: datetime) -> datetime | None:
    """Return when the earliest of the windows that are open now opened, or None if all are closed."""
    spans = (window.on(now.date() + timedelta(days=days)) for window in windows for days in (-1, 0))
    return min((span[0] for span in spans if span and span[0] <= now < span[1]), default=None)
