"""A nearly full disk is reported before kubelet evicts pods."""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path

import pytest
from kubefort_agent.reconcile import diskwatch
from kubefort_agent.reconcile.diskwatch import Disk, DiskWatch, warnings
from kubefort_agent.reconcile.report import Report

GIB = 2**30
KUBELET, ETCD = Path("/var/lib/kubelet"), Path("/var/lib/etcd")
HALF_FULL = Disk(50 * GIB, 100 * GIB, 900, 1000)


@pytest.mark.parametrize(
    ("disk", "expected"),
    [
        (HALF_FULL, ""),
        (Disk(13 * GIB, 100 * GIB, 900, 1000), ""),
        (Disk(11 * GIB, 100 * GIB, 900, 1000), "11264 of 102400 MiB"),
        (Disk(50 * GIB, 100 * GIB, 69, 1000), "69 of 1000 inodes"),
        (Disk(50 * GIB, 100 * GIB, 0, 0), ""),  # btrfs counts no inodes
    ],
)
def test_nearly_full_disk_is_reported(disk: Disk, expected: str) -> None:
    messages = [check.message for check in warnings([(KUBELET, disk)])]
    assert [expected in message and str(KUBELET) in message for message in messages] == ([True] if expected else [])


def test_directories_on_one_disk_share_a_warning() -> None:
    full = Disk(GIB, 100 * GIB, 900, 1000)
    (one,) = warnings([(KUBELET, full), (ETCD, full)])
    assert "/var/lib/kubelet and /var/lib/etcd" in one.message
    (one,) = warnings([(KUBELET, HALF_FULL), (ETCD, replace(full, device=1))])
    assert "/var/lib/kubelet" not in one.message


def test_warning_clears_without_affecting_other_warnings(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    (tmp_path / "var/lib/kubelet").mkdir(parents=True)
    report = Report("n1", tmp_path)
    (other,) = warnings([(ETCD, Disk(0, GIB, 1, 1))])
    report.warn("etcd", (other,))
    monkeypatch.setattr(diskwatch, "_disk", lambda place: Disk(0, 1, 1, 1))
    DiskWatch(report, tmp_path).check()
    assert len(report.status().warnings) == 2
    monkeypatch.setattr(diskwatch, "_disk", lambda place: HALF_FULL)
    DiskWatch(report, tmp_path).check()
    assert report.status().warnings == (other,)
