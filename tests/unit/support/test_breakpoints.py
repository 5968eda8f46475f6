"""Determine where a coordinator is suspended from its last journal entry."""

import pytest

from tests.support.cluster.breakpoints import before_next
from tests.support.cluster.crash_wrapper import SuspendPoints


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
def test_coordinator_is_suspended_only_between_upgrade_phases(entry: str, done: int | None) -> None:
    points = SuspendPoints("none")
    assert points.counts("after", entry) == (done is not None)
    assert not points.counts("before", entry)
    if done is not None:
        assert before_next(f"after {entry}") == done
