"""On a host whose own state is missing, kfctl names the mount without a coordinator and sets nothing up."""

import json
from pathlib import Path

import pytest
from kfctl.actions.hosts import accept_data
from kfctl.local import disks as local_disks
from kubefort.disks import DataDirectory, Disks
from kubefort.system.paths import STATE

from tests.support.agent.disks import FakeDisks
from tests.support.kfctl.cli import Kfctl


@pytest.fixture(autouse=True)
def disks(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> FakeDisks:
    disks = FakeDisks(tmp_path / "root")
    disks.mount("a", str(STATE))
    Disks(disks.root).remember("cp1", DataDirectory("state", STATE, ("agent",)))
    disks.unmount(str(STATE))
    for module in (local_disks, accept_data):
        monkeypatch.setattr(module, "Disks", lambda: Disks(disks.root))
    monkeypatch.setattr("os.geteuid", lambda: 0)
    return disks


@pytest.mark.parametrize("command", ["status", "doctor", "init --bundle .", "reset --yes", "restore --yes"])
def test_commands_name_the_mount(kfctl: Kfctl, command: str) -> None:
    result = kfctl("--kfctl-config", "absent.json", *command.split())
    assert result.exit_code != 0
    assert f"{STATE} is not mounted" in result.stdout + result.stderr


def test_only_a_confirmed_command_accepts_a_disk_that_is_no_longer_expected(kfctl: Kfctl, disks: FakeDisks) -> None:
    disks.fstab(f"LABEL=a {STATE} ext4 nofail")
    assert kfctl("accept-data", "cp1", "--yes").exit_code != 0
    disks.mount("b", str(STATE))
    assert kfctl("accept-data", "cp1").exit_code != 0
    assert json.loads(kfctl("accept-data", "cp1", "--dry-run", "-o", "json").stdout)["directories"] == [str(STATE)]
    assert Disks(disks.root).missing()
    assert "kfctl node readmit cp1" in kfctl("accept-data", "cp1", "--yes").stdout
    assert not Disks(disks.root).missing()
