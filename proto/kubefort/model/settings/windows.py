"""Maintenance windows like "22:00-04:00", "Sat,Sun 08:00-20:00" or "Mon..Fri 22:00-04:00". Pure.

The days are those on which a window opens, written as in systemd.time(7). Times are in the caller's local time zone.
A window whose end time is not after its start time closes on the next day.

If the clock is changed, a window still lasts from the first time that the clock reaches its start until the first time
that it reaches its end. So it opens once a day. If the clock skips a whole window, that opens right after the change.
"""

import re
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from datetime import date, datetime, time, timedelta
from typing import NamedTuple

from kubefort.errors import InvalidInput

DAYS = ("mon", "tue", "wed", "thu", "fri", "sat", "sun")
_SHAPE = re.compile(r"(?:(?P<days>[A-Za-z.,]+) +)?(?P<opens>\d\d?:\d\d)-(?P<closes>\d\d?:\d\d)")


class Opening(NamedTuple):
    """One occurrence of a window, as Unix times."""

    opens: float
    closes: float


@dataclass(frozen=True)
class Window:
    """A maintenance window. In `days`, 0 is Monday."""

    days: frozenset[int]
    opens: time
    closes: time

    def on(self, day: date) -> Opening | None:
        """Return the occurrence of the window that opens on `day`, or None if the window does not open on that day."""
        if day.weekday() not in self.days:
            return None
        closing_day = day if self.closes > self.opens else day + timedelta(days=1)
        local_start = datetime.combine(day, self.opens)
        local_end = datetime.combine(closing_day, self.closes)
        opens = _first_reached(local_start)
        closes = _first_reached(local_end)
        if closes <= opens:
            # A clock change skips the whole window. It opens after the change, for its usual length.
            closes = opens + (local_end - local_start).total_seconds()
        return Opening(opens, closes)


def _first_reached(local: datetime) -> float:
    """Return the first moment at which the clock shows `local`, or jumps past it."""
    # Around a clock change, a local time has two readings. For a skipped time, the earlier one is before the jump.
    moment = min(local.replace(fold=fold).timestamp() for fold in (0, 1))
    while datetime.fromtimestamp(moment) < local:
        moment += 60
    return moment


def parse(text: str) -> Window:
    """Parse a maintenance window. Raises InvalidInput if the syntax is invalid."""
    invalid = InvalidInput(f"invalid maintenance window {text!r}", 'use the format "Sat,Sun 22:00-04:00"')
    match = _SHAPE.fullmatch(text.strip())
    if match is None:
        raise invalid
    try:
        opens = datetime.strptime(match["opens"], "%H:%M").time()
        closes = datetime.strptime(match["closes"], "%H:%M").time()
        days = _parse_days(match["days"] or "mon..sun")
    except ValueError:
        raise invalid from None
    return Window(days, opens, closes)


def _parse_days(text: str) -> frozenset[int]:
    """Return the weekdays in a list of days and ranges, such as "Mon,Fri..Sun". Raises ValueError."""
    days: set[int] = set()
    for part in text.lower().split(","):
        first_name, _, last_name = part.partition("..")
        first = DAYS.index(first_name)
        last = DAYS.index(last_name or first_name)
        if last < first:
            # The range ends in the next week, as Sat..Mon does.
            last += len(DAYS)
        days.update(day % len(DAYS) for day in range(first, last + 1))
    return frozenset(days)


def next_opening(windows: Iterable[Window], now: datetime) -> datetime | None:
    """Return when the next window opens, or None if a window is open or there are no windows."""
    moment = now.timestamp()
    # Yesterday's window may still be open, and the next one may be a week away.
    openings = _openings(windows, now, day_offsets=range(-1, 8))
    starts = [opening.opens for opening in openings if moment < opening.closes]
    if not starts or min(starts) <= moment:
        return None
    return datetime.fromtimestamp(min(starts))


def opened(windows: Iterable[Window], now: datetime) -> datetime | None:
    """Return when the earliest of the windows that are open now opened, or None if all are closed."""
    openings = _openings(windows, now, day_offsets=(-1, 0))
    starts = [opening.opens for opening in openings if opening.opens <= now.timestamp() < opening.closes]
    return datetime.fromtimestamp(min(starts)) if starts else None


def _openings(windows: Iterable[Window], now: datetime, day_offsets: Sequence[int]) -> list[Opening]:
    """Return the occurrences of the windows that open on the given days, where 0 is today and -1 is yesterday."""
    openings = []
    for window in windows:
        for offset in day_offsets:
            opening = window.on(now.date() + timedelta(days=offset))
            if opening is not None:
                openings.append(opening)
    return openings
