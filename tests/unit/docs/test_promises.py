"""Every promise in docs/testing.md names tests that exist."""

import re

from tests.gate.__main__ import SCENARIOS
from tests.support.paths import REPOSITORY

PROMISES = 16


def test_each_promise_has_a_scenario_or_an_integration_test() -> None:
    rows = re.findall(r"^\| (\d+)\. .*?\|(.*?)\|(.*?)\|$", (REPOSITORY / "docs/testing.md").read_text(), re.MULTILINE)
    assert [int(number) for number, _, _ in rows] == [*range(1, PROMISES + 1)]
    for _, *cells in rows:
        scenarios, files = (re.findall(r"`(.+?)`", cell) for cell in cells)
        assert scenarios or files
        assert {*scenarios} <= {*SCENARIOS}
        assert [name for name in files if not (REPOSITORY / name).is_file()] == []
