"""For every pair of operations, what they need leads the runner to do what the documentation's table says."""

import re
from itertools import product
from typing import Any

import pytest
from kubefort.errors import Refused
from kubefort_coordinator.core.engine.operation import OperationType, interruption
from kubefort_coordinator.core.engine.phase import Wait

from tests.support.coordinator.kinds import OPERATION_TYPES
from tests.support.coordinator.runner import Arguments, Bench
from tests.support.paths import REPOSITORY

PAGE = (REPOSITORY / "docs/reference/operation-concurrency.md").read_text()
GROUPS: dict[str, list[OperationType[Any]]] = {}
for kind in OPERATION_TYPES.values():
    GROUPS.setdefault(kind.needs.name, []).append(kind)


def documented(running: str, new: str) -> list[str]:
    """Return the one or two words of a cell of the page's table."""
    rows = {cells[1]: cells for line in PAGE.splitlines() if len(cells := re.split(r" ?\| ?", line)) > len(GROUPS)}
    return rows[running][rows["running / new"].index(new)].split(", ")


@pytest.mark.parametrize("same_host", [True, False], ids=["same-host", "others"])
@pytest.mark.parametrize(("running", "new"), [*product(GROUPS, GROUPS)])
async def test_new_operation_follows_the_table(bench: Bench, running: str, new: str, same_host: bool) -> None:
    older, newer = GROUPS[running][0].name, GROUPS[new][-1].name
    bench.steps["a"] = lambda: Wait("the moon", 3600)
    first = bench.runner.begin(older, Arguments(("a", "common"))).id
    await bench.until(lambda: bench.log == ["a"])
    arguments = Arguments(("common",) if same_host else ("b",))
    word = documented(running, new)[0 if same_host else -1]
    if word == "refuse":
        with pytest.raises(Refused, match="is running") as caught:
            bench.runner.begin(newer, arguments)
        assert f"kfctl operation abort {first}" in caught.value.hint
        assert bench.runner.state(first).status == "running"
        return
    second = bench.runner.begin(newer, arguments).id
    if word == "queue":
        assert first in bench.runner.state(second).phases[0].waiting_for
        bench.steps.clear()
        bench.coordinator.changed.notify()
    assert (await bench.end(second)).status == "succeeded"
    expected = {"queue": "succeeded", "concurrent": "running", "interrupt": "aborted"}[word]
    assert bench.runner.state(first).status == expected
    done = [each for each in bench.log if each != "a"]  # a waiting phase runs again on every change
    assert done == [*(["common"] if word == "queue" else []), *arguments.hosts]


def test_operation_of_an_unknown_kind_is_waited_for() -> None:
    assert interruption(OPERATION_TYPES, "something", "join", same_host=False) == "queue"


def test_documentation_lists_every_kind_in_its_row() -> None:
    explained = dict(re.findall(r"^- `([a-z]+)`: (.+)$", PAGE, re.MULTILINE))
    assert {group: {*re.findall(r"`([a-z-]+)`", words)} for group, words in explained.items()} == {
        group: {kind.name for kind in kinds} for group, kinds in GROUPS.items()
    }
    assert all(kind.needs == kinds[0].needs for kinds in GROUPS.values() for kind in kinds)
