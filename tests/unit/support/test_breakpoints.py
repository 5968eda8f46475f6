"""Where a coordinator stands still, by the last line that it wrote before."""

from __future__ import annotations

import pytest

from tests.support.cluster.breakpoints import before_next
from tests.support.cluster.crash_wrapper import Halts


@pytest.mark.parametrize(
    ("entry", "done"),
    [
        ("upgrade-4 running pending pending", 0),
        ("upgrade-4 running done pending", 1),
        ("upgrade-4 running done pending done pending", 1),
        ("upgrade-4 running done done", 2),
        ("upgrade-4 running done running", None),
        ("upgrade-4 succeeded done done", None),
        ("upgrade-4 paused done pending", None),
        ("join-5 running done pending", None),
    ],
)
def test_it_halts_between_two_phases_of_an_upgrade(entry: str, done: int | None) -> None:
    halts = Halts("none")
    assert halts.counts("after", entry) == (done is not None)
    assert not halts.counts("before", entry)
    if done is not None:
        assert before_next(f"after {entry}") == done
