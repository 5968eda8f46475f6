"""When events expire."""

import contextlib
from pathlib import Path

import pytest
from kubefort_coordinator.core.state import events
from kubefort_coordinator.core.state.events import EventRecorder
from kubefort_coordinator.core.state.records.access import Records
from kubefort_coordinator.core.state.store.sqlite import SqliteStore

DAY_S = 86400.0


@pytest.mark.parametrize(
    ("today", "kept_days"),
    [
        (200, [120, 160, 200]),
        (9000, [160, 200]),  # the clock is far ahead, or the cluster was off for years
        (-9000, [0, 40, 80, 120, 160, 200]),
    ],
)
def test_old_events_expire_but_the_newest_always_stay(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, today: int, kept_days: list[int]
) -> None:
    monkeypatch.setattr(events, "ALWAYS_KEPT", 2)
    with contextlib.closing(SqliteStore(tmp_path / "store.db")) as store:
        records = Records(store)
        day = 0
        recorder = EventRecorder(records, lambda: day * DAY_S)
        recorder.expire()
        for day in range(0, 201, 40):
            recorder.record(f"w{day}", "HostRemoved", "removed")
        day = today
        recorder.expire()
        assert [event.time / DAY_S for _, event in records.events()] == kept_days
