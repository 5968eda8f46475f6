"""Renaming etcd data on a real file system."""

import subprocess
from pathlib import Path

import pytest
from kubefort.errors import KubefortError
from kubefort_agent.core.resources import old_etcd_data


def test_a_mounted_member_directory_is_reported_and_keeps_its_data(tmp_path: Path) -> None:
    disk, data = tmp_path / "disk", tmp_path / "etcd"
    (data / "member").mkdir(parents=True)
    disk.mkdir()
    (disk / "db").write_text("live")
    subprocess.run(["mount", "--bind", disk, data / "member"], check=True)
    try:
        with pytest.raises(KubefortError) as raised:
            old_etcd_data.retire(data)
    finally:
        subprocess.run(["umount", data / "member"], check=True)
    assert f"umount {data / 'member'}" in raised.value.hint
    old_etcd_data.retire(data)
    assert (old_etcd_data.in_use(data), (disk / "db").read_text()) == ([], "live")
