"""Maintenance windows."""

import time
from collections.abc import Iterator
from datetime import datetime, timedelta

import pytest
from hypothesis import given
from hypothesis import strategies as st
from kubefort.errors import InvalidInput
from kubefort.model.settings.windows import next_opening, opened, parse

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


@pytest.fixture
def berlin() -> Iterator[None]:
    """In 2027, the clock skips 02:00-03:00 on March 28, and repeats it on October 31."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("TZ", "CET-1CEST,M3.5.0,M10.5.0/3")
        time.tzset()
        yield
    time.tzset()


def at(text: str) -> float:
    return datetime.fromisoformat(f"2027-{text}:00").timestamp()


@pytest.mark.parametrize(
    ("text", "opens", "closes"),
    [
        ("Sun 02:30-05:00", "03-28 03:00+02", "03-28 05:00+02"),
        ("Sat 22:00-02:30", "03-27 22:00+01", "03-28 03:00+02"),
        ("Sun 01:00-04:00", "03-28 01:00+01", "03-28 04:00+02"),
        ("Sun 02:00-03:00", "03-28 03:00+02", "03-28 04:00+02"),
        ("Sun 02:15-02:45", "03-28 03:00+02", "03-28 03:30+02"),
        ("Sun 02:30-05:00", "10-31 02:30+02", "10-31 05:00+01"),
        ("Sat 22:00-02:30", "10-30 22:00+02", "10-31 02:30+02"),
        ("Sun 02:00-03:00", "10-31 02:00+02", "10-31 03:00+01"),
        ("Sun 02:15-02:45", "10-31 02:15+02", "10-31 02:45+02"),
    ],
)
@pytest.mark.usefixtures("berlin")
def test_a_window_opens_once_when_the_clock_changes(text: str, opens: str, closes: str) -> None:
    """The reboot schedule handles a host again if it finished before `opened`, so that is never in the future."""
    windows, start, end = [parse(text)], at(opens), at(closes)
    for moment in range(int(start) - 7200, int(end) + 7200, 300):
        now = datetime.fromtimestamp(moment)
        since, following = (each and each.timestamp() for each in (opened(windows, now), next_opening(windows, now)))
        if moment < end:
            assert (since, following) == ((None, start) if moment < start else (start, None))
        else:
            assert (since, (following or 0) > end + 86400) == (None, True)
