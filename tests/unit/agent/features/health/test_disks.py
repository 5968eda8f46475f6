"""A nearly full disk is reported before kubelet evicts pods."""

from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest
from kubefort_agent.core.reconcile.report import StatusReporter
from kubefort_agent.core.watchers.watcher import Scope
from kubefort_agent.features.health import disks
from kubefort_agent.features.health.disks import Disk, DiskWatcher, WatchedDirectory, warnings
from kubefort_agent.system import Host
from kubefort_agent.system.kubelet import eviction

GIB = 2**30
KUBELET, ETCD = Path("/var/lib/kubelet"), Path("/var/lib/etcd")
IMAGES, DEFAULTS = Path("/var/lib/containerd"), eviction.effective({}, {})
HALF_FULL = Disk(50 * GIB, 100 * GIB, 900, 1000)


@pytest.mark.parametrize(
    ("disk", "expected"),
    [
        (HALF_FULL, ""),
        (Disk(21 * GIB, 100 * GIB, 900, 1000), ""),
        (Disk(19 * GIB, 100 * GIB, 900, 1000), "evicts pods below 15360 MiB"),
        (Disk(50 * GIB, 100 * GIB, 69, 1000), "69 of 1000 inodes"),
        (Disk(50 * GIB, 100 * GIB, 0, 0), ""),  # btrfs counts no inodes
    ],
)
def test_nearly_full_disk_is_reported(disk: Disk, expected: str) -> None:
    messages = [
        check.message
        for check in warnings(
            [WatchedDirectory(KUBELET, "nodefs", disk), WatchedDirectory(IMAGES, "imagefs", disk)], DEFAULTS
        )
    ]
    assert [expected in message and str(KUBELET) in message for message in messages] == ([True] if expected else [])


def test_directories_on_one_disk_share_a_warning() -> None:
    full = Disk(GIB, 100 * GIB, 900, 1000)
    (one,) = warnings([WatchedDirectory(KUBELET, "nodefs", full), WatchedDirectory(ETCD, None, full)], DEFAULTS)
    assert "/var/lib/kubelet and /var/lib/etcd" in one.message
    (one,) = warnings(
        [WatchedDirectory(KUBELET, "nodefs", HALF_FULL), WatchedDirectory(ETCD, None, replace(full, device=1))],
        DEFAULTS,
    )
    assert "/var/lib/kubelet" not in one.message


async def test_warning_clears_without_affecting_other_warnings(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    (tmp_path / "var/lib/kubelet").mkdir(parents=True)
    report = StatusReporter("n1", tmp_path)
    (other,) = warnings([WatchedDirectory(ETCD, None, Disk(0, GIB, 1, 1))], DEFAULTS)
    report.warn("etcd", (other,))
    monkeypatch.setattr(disks, "_disk", lambda place: Disk(0, 1, 1, 1))
    await DiskWatcher(Scope(Host(tmp_path), report, lambda: None)).check_and_report()
    assert len(report.status().warnings) == 2
    monkeypatch.setattr(disks, "_disk", lambda place: HALF_FULL)
    await DiskWatcher(Scope(Host(tmp_path), report, lambda: None)).check_and_report()
    assert (report.status().warnings, report.status().etcd_free_mib) == ((other,), None)
    (tmp_path / "var/lib/etcd").mkdir()
    await DiskWatcher(Scope(Host(tmp_path), report, lambda: None)).check_and_report()
    assert report.status().etcd_free_mib == HALF_FULL.free >> 20


@pytest.mark.parametrize(
    ("configuration", "flags", "limit_gib"),
    [
        ({}, {}, 15),
        ({"evictionHard": {"imagefs.available": "30%"}}, {}, 30),
        ({"evictionHard": {"memory.available": "1Gi"}}, {}, 0),  # it replaces all defaults
        ({"evictionHard": {"memory.available": "1Gi"}, "mergeDefaultEvictionSettings": True}, {}, 15),
        ({"evictionHard": {"imagefs.available": "100%"}}, {}, 0),
        ({"evictionSoft": {"nodefs.available": "40Gi"}}, {}, 40),
        ({"evictionHard": {"imagefs.available": "30%"}}, {"eviction-hard": "nodefs.available<2Gi,pid.available<9"}, 2),
    ],
)
def test_the_limit_is_that_of_the_kubelets_configuration(
    configuration: dict[str, Any], flags: dict[str, str], limit_gib: int
) -> None:
    found = eviction.effective(configuration, flags)
    assert eviction.limit(found, ("nodefs.available", "imagefs.available"), 100 * GIB) == pytest.approx(limit_gib * GIB)


@pytest.mark.parametrize(("active_mib", "warns"), [(3000, False), (3800, True)])
def test_memory_is_reported_before_the_kubelet_evicts(active_mib: int, warns: bool) -> None:
    meminfo = (
        f"MemTotal: {4096 << 10} kB\nActive: {active_mib << 10} kB\nInactive(anon): 4096 kB\nInactive(file): 99 kB\n"
    )
    assert [each.name for each in disks.low_memory(meminfo, DEFAULTS)] == ["FreeMemory"] * warns
