"""When a paced agent reports, reconnects and replaces its channel."""

import math
from pathlib import Path
from types import SimpleNamespace

import pytest
from kubefort.model.hosts.status import Facts, NodeStatus
from kubefort.v1 import fleet_pb2
from kubefort_agent.core.link import pace as module
from kubefort_agent.core.link.pace import StatusPace

SLOW = fleet_pb2.Pace(ping_s=60, report_s=300, spread_s=30)


def test_status_is_sent_if_it_changed_is_due_is_requested_or_the_clock_stepped(monkeypatch: pytest.MonkeyPatch) -> None:
    pace = StatusPace()

    def sends(now: float, *, ahead: float = 0.0, converged: bool = True) -> bool:
        monkeypatch.setattr(module, "time", SimpleNamespace(monotonic=lambda: now))
        return pace.record_if_due(NodeStatus(1, converged, Facts("w1", "id", "10.0.0.1", time=1e9 + now + ahead)))

    assert [sends(0), sends(10)] == [True, True]
    pace.follow(SLOW)
    assert [now for now in range(20, 700, 10) if sends(now)] == [310, 610]
    assert [sends(700, converged=False), sends(710), sends(720)] == [True, True, False]
    pace.follow(SLOW)
    assert [sends(730), sends(740)] == [True, False]
    assert [sends(750, ahead=-5), sends(760, ahead=-5)] == [True, False]
    pace.begin_stream()
    assert [sends(770), sends(780)] == [True, True]


@pytest.mark.parametrize(
    ("told", "used", "default", "replaced"),
    [(0, 10, 10, False), (12.5, 10, 10, False), (60, 10, 10, True), (12.5, 3, 3, True), (0, 60, 10, True)],
)
def test_channel_is_replaced_only_if_it_is_far_off(told: float, used: float, default: float, replaced: bool) -> None:
    pace = StatusPace()
    pace.follow(fleet_pb2.Pace(ping_s=told))
    assert pace.needs_new_channel(used, default) is replaced


def test_attempts_are_spread_and_intervals_are_bounded() -> None:
    pace = StatusPace()
    assert pace.spread_delay(0.5) == 0.5
    pace.follow(SLOW)
    assert {int(pace.spread_delay(0.5) // 10) for _ in range(500)} == {0, 1, 2}
    pace.follow(fleet_pb2.Pace(ping_s=math.inf, report_s=math.nan, spread_s=-1))
    assert (pace.ping_s, pace.report_s, pace.spread_s) == (60, 0, 0)


def test_a_restarted_agent_keeps_its_pace_but_reports_until_told_otherwise(tmp_path: Path) -> None:
    StatusPace(tmp_path / "pace.json").follow(SLOW)
    pace = StatusPace(tmp_path / "pace.json")
    assert (pace.ping_s, pace.report_s, pace.spread_s) == (60, 0, 30)
    pace.follow(fleet_pb2.Pace())
    assert StatusPace(tmp_path / "pace.json").spread_s == 0


@pytest.mark.parametrize(("content", "spread_s"), [(b"", 0), (b"[1]", 0), (b"\xff", 0), (b'{"spread_s":1e9}', 120)])
def test_a_damaged_file_cannot_keep_the_agent_away(tmp_path: Path, content: bytes, spread_s: float) -> None:
    (tmp_path / "pace.json").write_bytes(content)
    assert StatusPace(tmp_path / "pace.json").spread_s == spread_s
