"""Test the rate limit on artifact downloads."""

from __future__ import annotations

from pathlib import Path

import msgspec
import pytest
from kubefort.model.operation import OperationState, OperationStatus, UpgradeArguments
from kubefort_coordinator.artifacts.throttle import RateLimiter, limit
from kubefort_coordinator.state.records import OperationRecord, Records
from kubefort_coordinator.state.store.sqlite import SqliteStore


def test_downloads_share_the_rate_and_idle_time_earns_no_burst() -> None:
    limiter = RateLimiter()
    assert [limiter.delay(500, 1000, now) for now in (10.0, 10.0, 10.5, 100.0, 100.0)] == [0.0, 0.5, 0.5, 0.0, 0.5]


@pytest.mark.parametrize(("status", "found"), [("running", 5000), ("succeeded", 0), ("aborted", 0)])
def test_limit_applies_only_while_the_upgrade_runs(tmp_path: Path, status: OperationStatus, found: int) -> None:
    records = Records(SqliteStore(tmp_path / "db"))
    arguments = msgspec.to_builtins(UpgradeArguments("v1.36.2", hosts=(), bandwidth=5000))
    records.put_operation(OperationRecord(OperationState("upgrade-1", "upgrade", "", status, ()), arguments))
    assert limit(records) == found
    records.store.close()
