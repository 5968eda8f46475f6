"""A host gets its burst at once and then its rate. Its events use only its own part of the log."""

import math
from collections import Counter
from pathlib import Path

import pytest
from kubefort.model.hosts.status import Event
from kubefort_coordinator.core.state.records.access import Records
from kubefort_coordinator.core.state.store import sqlite
from kubefort_coordinator.core.util.budget import MAX_DEBT_S, TokenBucket


def test_budget_allows_the_burst_and_then_the_rate_however_long_it_was_idle() -> None:
    now = 0.0
    budget = TokenBucket(100, 400, lambda: now)
    budget.charge(400)
    assert budget.delay() == 0
    budget.charge(200)
    assert budget.delay() == 2
    now = 1.5
    assert budget.delay() == 0.5
    now = 1e6
    budget.charge(500)
    assert budget.delay() == 1
    budget.charge(1e9)
    assert budget.delay() == MAX_DEBT_S


def test_infinite_budget_never_delays() -> None:
    budget = TokenBucket(math.inf, math.inf, lambda: 0.0)
    budget.charge(1e9)
    assert budget.delay() == 0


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
