"""The self-upgrade installer, run by a real shell with fake package managers that record their arguments."""

import subprocess
from pathlib import Path

import pytest
from kubefort.model.hosts import reasons
from kubefort_agent.core.components.self_upgrade import INSTALLER
from kubefort_agent.core.resources.packages import SelfUpgradeResult
from kubefort_agent.system import Host

from tests.support.agent.binaries import Failure, FakeBinaries, Reply


@pytest.mark.parametrize("kind", ["deb", "rpm"])
@pytest.mark.parametrize(
    ("state", "fault", "installs", "why"),
    [
        ("", "", ["new", "former"], "confirm within 0 s"),
        ("", "fails", ["new", "former"], "could not be installed"),
        ("", "missing", [], "not provided"),
        ("installing", "", ["new", "former"], "confirm"),
        ("installed", "", ["former"], "confirm"),
        ("returning for a reason", "", ["former"], "for a reason"),
        ("returned for a reason", "", [], "for a reason"),
    ],
)
async def test_installer_rolls_back_from_every_state_unless_stopped(
    host: Host, binaries: FakeBinaries, kind: str, state: str, fault: str, installs: list[str], why: str
) -> None:
    def install(argv: list[str]) -> Reply:
        return Failure() if fault == "fails" and argv[-1].startswith("new") else ""

    binaries.add("dpkg", install)
    binaries.add("rpm", install)
    name = "kubefort_1_amd64.deb" if kind == "deb" else "kubefort-1-1.x86_64.rpm"
    for directory in ("new", "former"):
        (host.root / directory).mkdir()
        (host.root / directory / name).touch()
    if fault == "missing":
        (host.root / "former" / name).unlink()
    (host.root / "state").write_text(state)
    path = {"PATH": f"{binaries.directory}:/usr/bin:/bin"}
    subprocess.run(["/bin/sh", "-c", INSTALLER, "install", kind, "0"], cwd=host.root, env=path, check=True)
    calls = (*binaries.calls("dpkg"), *binaries.calls("rpm"))
    found = [[word for word in call if not word.startswith("-")] for call in calls]
    assert found == [[f"{directory}/{name}"] for directory in installs]
    (line,) = await SelfUpgradeResult(Path("/state")).diff(host)
    assert why in line
    assert SelfUpgradeResult(Path("/state")).diff_reason(host) == reasons.SELF_UPGRADE_ROLLED_BACK
