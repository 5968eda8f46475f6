"""Maintenance windows."""

from __future__ import annotations

from datetime import datetime, timedelta

import pytest
from hypothesis import given
from hypothesis import strategies as st
from kubefort.errors import InvalidInput
from kubefort.model.windows import next_opening, parse

WEDNESDAY = datetime(2026, 7, 15)


@pytest.mark.parametrize(
    ("text", "hour", "opens"),
    [
        ("22:00-04:00", 23.0, None),
        ("22:00-04:00", 3.5, None),
        ("22:00-04:00", 4.0, 22.0),
        ("Wed 22:00-04:00", 3.0, 22.0),
        ("Tue 22:00-04:00", 3.0, None),
        ("Mon..Fri 08:00-9:30", 10.0, 24 + 8.0),
        ("Sat,Sun 08:00-20:00", 12.0, 3 * 24 + 8.0),
        ("fri..mon 08:00-20:00", 12.0, 2 * 24 + 8.0),
        ("wed 08:00-08:00", 9.0, None),
    ],
)
def test_next_opening(text: str, hour: float, opens: float | None) -> None:
    """`hour` and `opens` are hours since Wednesday 00:00."""
    expected = None if opens is None else WEDNESDAY + timedelta(hours=opens)
    assert next_opening([parse(text)], WEDNESDAY + timedelta(hours=hour)) == expected


@pytest.mark.parametrize("text", ["", "always", "22:00", "25:00-26:00", "Xyz 10:00-11:00", "Mon..Xyz 10:00-11:00"])
def test_invalid_window_is_refused(text: str) -> None:
    with pytest.raises(InvalidInput, match="maintenance window"):
        parse(text)


def test_no_windows_means_always_open() -> None:
    assert next_opening([], WEDNESDAY) is None


TIMES = st.integers(0, 1439).map(lambda minutes: f"{minutes // 60:02}:{minutes % 60:02}")


@given(
    st.lists(st.tuples(st.sampled_from(["", "Mon ", "Tue,Sat ", "Fri..Sun "]), TIMES, TIMES), min_size=1, max_size=3),
    st.integers(0, 7 * 1440),
)
def test_window_is_open_at_its_next_opening(parts: list[tuple[str, str, str]], minutes: int) -> None:
    windows, now = [parse(f"{days}{a}-{b}") for days, a, b in parts], WEDNESDAY + timedelta(minutes=minutes)
    opening = next_opening(windows, now)
    if opening is not None:
        assert now < opening <= now + timedelta(days=7)
        assert next_opening(windows, opening) is None
        assert next_opening(windows, opening - timedelta(seconds=1)) == opening
