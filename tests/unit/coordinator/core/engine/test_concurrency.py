"""The runner follows the concurrency table for every pair of operations, and the documentation has the same table."""

from __future__ import annotations

import re
from itertools import product

import pytest
from kubefort.errors import Refused
from kubefort_coordinator.core.engine.concurrency import INTERRUPTIONS, TABLE
from kubefort_coordinator.core.engine.phase import Wait
from kubefort_coordinator.core.operations.registry import GROUPS, OPERATION_TYPES, interruption

from tests.support.coordinator.runner import Arguments, Bench
from tests.support.paths import REPOSITORY


def test_table_has_a_value_for_every_pair() -> None:
    assert INTERRUPTIONS.keys() == {*product(GROUPS, GROUPS)}


@pytest.mark.parametrize("same_host", [True, False], ids=["same-host", "others"])
@pytest.mark.parametrize(("running", "new"), [*product(GROUPS, GROUPS)])
async def test_new_operation_follows_the_table(bench: Bench, running: str, new: str, same_host: bool) -> None:
    older, newer = GROUPS[running][0].name, GROUPS[new][-1].name
    bench.steps["a"] = lambda: Wait("the moon", 3600)
    first = bench.runner.begin(older, Arguments(("a", "common"))).id
    await bench.until(lambda: bench.log == ["a"])
    arguments = Arguments(("common",) if same_host else ("b",))
    word = INTERRUPTIONS[running, new][0 if same_host else 1]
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
    assert interruption("something", "join", same_host=False) == "queue"


def test_documentation_has_the_same_table_and_lists_every_kind() -> None:
    text = (REPOSITORY / "docs/reference/operation-concurrency.md").read_text()
    assert TABLE in text
    explained = dict(re.findall(r"^- `([a-z]+)`: (.+)$", text.partition(TABLE)[2].partition("\n## ")[0], re.MULTILINE))
    assert {group: re.findall(r"`([a-z-]+)`", words) for group, words in explained.items()} == {
        group: [kind.name for kind in kinds] for group, kinds in GROUPS.items()
    }
    assert {kind.name for kinds in GROUPS.values() for kind in kinds} == OPERATION_TYPES.keys()
