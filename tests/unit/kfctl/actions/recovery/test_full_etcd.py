"""The checks of `kfctl etcd defrag --quota`, and the size that `kfctl doctor` suggests for it."""

import contextlib
from pathlib import Path
from unittest.mock import AsyncMock

import pytest
from kfctl.actions.recovery import cluster_view
from kfctl.actions.recovery.full_etcd import QuotaRaise, require_safe_quota
from kfctl.local import coordinator_setup, disks, probes, this_host
from kubefort.errors import Refused, Unavailable
from kubefort.model.reports.etcd_status import EtcdMember
from kubefort.model.settings import etcd_quota
from kubefort.model.settings.cluster import Cluster, ComponentSettings
from kubefort.model.settings.etcd_quota import GIB, MIB

from tests.support.kfctl.views import DOWN, follower, view

NAMES = ("cp1", "cp2", "cp3")
LARGE_DISKS = dict.fromkeys(NAMES, 100_000)


def cluster_with(quota: int) -> Cluster:
    return Cluster("v1.36.2", components={"etcd": etcd_quota.with_quota(ComponentSettings(), quota)})


def full_members(db_size: int) -> list[EtcdMember]:
    return [EtcdMember(name, name, version="3.5.16", db_size=db_size, full=True) for name in NAMES]


@pytest.mark.parametrize(
    ("db_size", "quota", "suggested"),
    [
        (49 * MIB, 48 * MIB, "96Mi"),
        (2 * GIB, 2 * GIB, "4Gi"),
        (3 * GIB, GIB, "6Gi"),
        (6 * GIB, 6 * GIB, "8Gi"),
        (8 * GIB - MIB, 8 * GIB, "8704Mi"),
        (16 * GIB, 16 * GIB, "16896Mi"),
    ],
)
def test_the_suggested_quota_is_accepted(db_size: int, quota: int, suggested: str) -> None:
    new_quota = etcd_quota.suggested_quota(db_size, quota)
    assert etcd_quota.as_quantity(new_quota) == suggested
    require_safe_quota(new_quota, cluster_with(quota), full_members(db_size), LARGE_DISKS)


@pytest.mark.parametrize("quota", [GIB, 2 * GIB, 2 * GIB + 64 * MIB, 9 * GIB])
def test_a_quota_that_is_lower_or_leaves_no_headroom_or_is_too_high_is_refused(quota: int) -> None:
    with pytest.raises(Refused):
        require_safe_quota(quota, cluster_with(2 * GIB), full_members(2 * GIB), LARGE_DISKS)


def test_every_disk_must_be_known_to_hold_the_new_quota() -> None:
    cluster = cluster_with(2 * GIB)
    members = full_members(2 * GIB)
    with pytest.raises(Unavailable):
        require_safe_quota(4 * GIB, cluster, members, {**LARGE_DISKS, "cp3": None})
    with pytest.raises(Refused) as refusal:
        require_safe_quota(4 * GIB, cluster, members, {**LARGE_DISKS, "cp3": 1280})
    assert refusal.value.hint.endswith("3072Mi")
    require_safe_quota(3 * GIB, cluster, members, {**LARGE_DISKS, "cp3": 1280})


def test_every_member_must_respond() -> None:
    members = [*full_members(2 * GIB)[:2], EtcdMember("cp3", "cp3", problem="no response")]
    with pytest.raises(Unavailable):
        require_safe_quota(4 * GIB, cluster_with(2 * GIB), members, LARGE_DISKS)


async def test_with_a_host_down_no_takeover_is_advised(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """A takeover without that host can lose changes, and the quota could not be raised afterwards either."""
    members = (*full_members(2 * GIB)[:2], EtcdMember("cp3", "cp3", problem="no response"))
    without_cp3 = view(follower(), follower(), DOWN, etcd=members)
    monkeypatch.setattr(cluster_view, "gather", AsyncMock(return_value=without_cp3))
    monkeypatch.setattr(probes, "local_state", AsyncMock())
    monkeypatch.setattr(coordinator_setup, "is_replica", lambda: True)
    monkeypatch.setattr(disks, "require_data", lambda *names: None)
    monkeypatch.setattr(this_host, "exclusive_lock", lambda command, hint: contextlib.nullcontext())
    with pytest.raises(Unavailable) as blocker:
        await QuotaRaise(tmp_path / "kfctl.json", 4 * GIB, 1.0, "text")._take_over_if_full()
    assert "cp3" in blocker.value.message
    assert "take-over" not in blocker.value.hint


def test_the_flag_replaces_the_environment_variable_and_keeps_other_settings() -> None:
    old = ComponentSettings(extra_args={"snapshot-count": "5"}, extra_envs={etcd_quota.VARIABLE: "1", "GOGC": "50"})
    new = ComponentSettings(extra_args={"snapshot-count": "5", etcd_quota.FLAG: "2"}, extra_envs={"GOGC": "50"})
    assert etcd_quota.with_quota(old, 2) == new
