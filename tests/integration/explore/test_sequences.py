"""A short, fixed run of `make explore`, each sequence that it has found, and proof that it can fail."""

from __future__ import annotations

from typing import Any

import pytest
from kubefort.diagnosis import hosts
from kubefort_coordinator.core.phases import drain

from tests.explore import machine, sequence
from tests.explore.found import FOUND, UPGRADE, Case
from tests.explore.promises import Violation


def test_a_short_exploration_finds_nothing() -> None:
    tally = machine.explore(12, 1)
    assert [*map(machine.describe, tally.found)] == []
    assert (tally.sequences, len(tally.rules) > 10) == (12, True)


@pytest.mark.parametrize("case", FOUND.values(), ids=FOUND)
def test_doctor_leads_back_to_a_healthy_cluster(case: Case) -> None:
    done = [line for line in sequence.run(case.control_planes, case.lines) if not line.startswith("no effect")]
    assert not case.fix or any(case.fix in line for line in done), done


def test_a_missing_fix_is_a_dead_end(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(hosts, "_works", lambda *_: False)
    with pytest.raises(Violation) as caught:
        sequence.run(1, ["lose w1"])
    assert caught.value.kind == "dead end"


def test_a_missing_drain_is_a_violation(monkeypatch: pytest.MonkeyPatch) -> None:
    async def nothing(*_: Any) -> str:
        return ""

    monkeypatch.setattr(drain, "drain_host", nothing)
    with pytest.raises(Violation) as caught:
        sequence.run(1, [UPGRADE])
    assert caught.value.kind == "drain"
