"""The self-upgrade installer, run by a real shell with fake package managers that record their arguments."""

from __future__ import annotations

import subprocess
from pathlib import Path

import pytest
from kubefort.model import reasons
from kubefort_agent.components.self_upgrade import INSTALLER
from kubefort_agent.host import Host
from kubefort_agent.resources import Installed

from tests.support.agent.binaries import FakeBinaries

HAS = ("kubefort-common", "kubefort-agent")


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
    result = f"sys.exit({fault == 'fails'} and argv[-1].startswith('new'))"
    binaries.add("dpkg-query", f"print('install ok installed' * (argv[-1] in {HAS}))")
    binaries.add("dpkg", result)
    binaries.add("rpm", f"'--query' in argv and sys.exit(argv[-1] not in {HAS})\n{result}")
    ending = "_1_all.deb" if kind == "deb" else "-1-1.noarch.rpm"
    for directory in ("new", "former"):
        (host.root / directory).mkdir()
        for name in (*HAS, "kfctl"):
            (host.root / directory / f"{name}{ending}").touch()
    if fault == "missing":
        (host.root / f"former/kubefort-agent{ending}").unlink()
    (host.root / "state").write_text(state)
    path = {"PATH": f"{binaries.directory}:/usr/bin:/bin"}
    subprocess.run(["/bin/sh", "-c", INSTALLER, "install", kind, "0"], cwd=host.root, env=path, check=True)
    calls = [call for call in (*binaries.calls("dpkg"), *binaries.calls("rpm")) if "--query" not in call]
    found = [[word for word in call if not word.startswith("-")] for call in calls]
    assert found == [[f"{directory}/{name}{ending}" for name in HAS] for directory in installs]
    (line,) = await Installed(Path("/state")).diff(host)
    assert why in line
    assert Installed(Path("/state")).diff_reason(host) == reasons.SELF_UPGRADE_ROLLED_BACK
