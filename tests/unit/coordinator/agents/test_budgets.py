"""A host gets its burst at once and then its rate. Its events use only its own part of the log."""

from __future__ import annotations

from collections import Counter
from pathlib import Path

import pytest
from kubefort.model.status import Event
from kubefort_coordinator.agents.budgets import MAX_DEBT_S, Budget
from kubefort_coordinator.state.records import Records
from kubefort_coordinator.state.store import sqlite


def test_budget_allows_the_burst_and_then_the_rate() -> None:
    now = 0.0
    budget = Budget(10, 100, lambda: now)
    assert sum(budget.take(1) == 0 for _ in range(1000)) == 101
    now = 2.0
    assert sum(budget.take(1) == 0 for _ in range(1000)) == 20
    now = 1e6
    assert (budget.take(1e9), budget.take(1)) == (0, MAX_DEBT_S)


def test_flood_of_events_erases_only_the_history_of_its_host(tmp_path: Path) -> None:
    records = Records(sqlite.SqliteStore(tmp_path / "db"))
    kept = [Event(1, "", "Upgraded", ""), Event(2, "bad", "HostRevoked", ""), Event(3, "w1", "A", "", source="agent")]
    with records.transaction():
        for event in kept:
            records.add_event(event)
        for number in range(2500):
            records.add_event(Event(4, "bad", f"R{number}", "", source="agent"))
    found = [event for _, event in records.events()]
    assert found[:3] == kept
    assert found[-1].reason == "R2499"
    assert len(found) == 3 + sqlite.OWNER_BYTES // sqlite.MIN_EVENT_BYTES
    records.store.close()


def test_full_log_is_trimmed_at_its_largest_owners(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(sqlite, "EVENT_LOG_BYTES", 21 * sqlite.MIN_EVENT_BYTES)
    store = sqlite.SqliteStore(tmp_path / "db")
    with store.transaction():
        for owner in ("quiet", *"a" * 40, *"b" * 23):
            store.add_event(owner.encode(), owner)
    assert Counter(body for _, body in store.events()) == {b"quiet": 1, b"a": 10, b"b": 10}
    store.close()
