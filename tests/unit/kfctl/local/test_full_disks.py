"""`kfctl doctor` names a full disk of its host and what fills it, and offers to delete only what nothing needs."""

import json
import os
from pathlib import Path
from types import SimpleNamespace

import pytest
from kfctl.actions.diagnostics import local_causes
from kfctl.actions.recovery import leaderless
from kfctl.local import full_disks
from kubefort import findings
from kubefort.disks import Disks
from kubefort.errors import Unavailable
from kubefort.system import files, paths

from tests.support.kfctl.cli import Kfctl
from tests.support.kfctl.fixes import faults
from tests.support.kfctl.views import DOWN, follower, view

MIB = 1 << 20
BLOCK = 4096


@pytest.fixture(autouse=True)
def disk(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> SimpleNamespace:
    """Move the host's directories to a disk of 20 MiB without free space. Return what statvfs says about that disk."""
    root = tmp_path / "disk"
    for name in ("ETCD_DATA", "STATE", "COORDINATOR", "CONFIG", "RUN", "INCOMING", "ARTIFACTS", "SNAPSHOTS"):
        monkeypatch.setattr(paths, name, root / getattr(paths, name).relative_to("/"))
    files.write(paths.ETCD_DATA / "member/snap/db", "data")
    files.write(paths.ARTIFACTS / "digest", "image")
    stats = SimpleNamespace(f_frsize=BLOCK, f_blocks=20 * MIB // BLOCK, f_bavail=0, f_files=10_000, f_favail=9_000)
    monkeypatch.setattr(os, "statvfs", lambda _: stats)
    monkeypatch.setattr(full_disks, "_mount_point", lambda _: root)
    monkeypatch.setattr(full_disks, "Disks", lambda: Disks(root))
    monkeypatch.setattr(full_disks, "JOURNAL", root / "var/log/journal")
    return stats


@pytest.mark.parametrize(
    ("total_mib", "free_mib", "is_full"),
    [(20_000, 0, True), (20_000, 100, True), (20_000, 200, False), (100, 50, False), (100, 1, True), (0, 0, False)],
)
def test_a_disk_is_full_if_etcd_could_fail(disk: SimpleNamespace, total_mib: int, free_mib: int, is_full: bool) -> None:
    disk.f_blocks = total_mib * MIB // BLOCK
    disk.f_bavail = free_mib * MIB // BLOCK
    assert len(full_disks.find()) == (1 if is_full else 0)


@pytest.mark.parametrize(("inodes", "is_full"), [(10_000, True), (0, False)])
async def test_a_disk_without_inodes_is_full(disk: SimpleNamespace, inodes: int, is_full: bool) -> None:
    disk.f_bavail = disk.f_blocks
    disk.f_files = inodes
    disk.f_favail = 0
    messages = [finding.message for finding in await full_disks.problems("cp1")]
    assert ["0 inodes" in message for message in messages] == ([True] if is_full else [])


async def test_the_largest_file_is_named_instead_of_its_directories(tmp_path: Path) -> None:
    files.write(tmp_path / "disk/var/log/app\n.log", os.urandom(MIB))
    (finding,) = await full_disks.problems("cp1")
    assert f"largest: {tmp_path}/disk/var/log/app" in finding.detail
    assert "app\n" not in finding.detail
    assert f"{tmp_path}/disk/var (" not in finding.detail


async def test_only_downloads_can_go_without_a_loss() -> None:
    old_data = paths.ETCD_DATA / "member.before-rebuild"
    for directory in (paths.INCOMING, old_data, paths.ETCD_DATA / "member.of-the-owner", paths.SNAPSHOTS):
        files.write(directory / "file", "content")
    (finding,) = await full_disks.problems("cp1")
    assert list(faults(finding)) == []
    commands = [(fix.arguments, fix.destructive) for fix in finding.fixes if fix.kind == "run"]
    assert commands == [(("rm", "-r", str(paths.INCOMING)), False), (("rm", "-r", str(old_data)), True)]


async def test_a_full_disk_comes_first_and_no_take_over_is_offered() -> None:
    cluster = view(follower(), follower(), DOWN)
    about_cluster = leaderless.diagnose(cluster, Unavailable("no leader"))
    assert any("take-over" in fix.arguments for fix in about_cluster[-1].fixes)

    disk_full, host_down, no_leader = local_causes.combine(about_cluster, await full_disks.problems("cp1"))
    assert disk_full.reason == findings.DISK_FULL.id
    assert host_down == about_cluster[0]
    assert [fix.kind for fix in no_leader.fixes] == ["wait"]


def test_doctor_and_status_name_the_disk_without_a_coordinator(kfctl: Kfctl) -> None:
    doctor = kfctl("--kfctl-config", "absent.json", "doctor", "-o", "json")
    assert json.loads(doctor.stdout)[0]["reason"] == findings.DISK_FULL.id
    status = kfctl("--kfctl-config", "absent.json", "status")
    assert full_disks.find()[0].summary in status.output
