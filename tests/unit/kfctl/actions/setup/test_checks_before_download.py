"""`kfctl init` runs the real agent's AppArmor and SELinux checks before it downloads a bundle."""

import sys
from collections.abc import Callable
from pathlib import Path

import pytest
from click.testing import Result
from kfctl.actions.upgrades import bundles
from kfctl.local import this_host
from kubefort.errors import Unavailable
from kubefort.system import files, paths
from kubefort_agent.features.preflight.apparmor_signals import STACKING

from tests.support.kfctl.cli import Kfctl, fake_binary

Init = Callable[[dict[str, str]], Result]
DOWNLOAD = "the download has started"


@pytest.fixture
def init(kfctl: Kfctl, binaries: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Init:
    """Run `kfctl init`, as far as the download, on a host with the given files and no container policy."""

    async def address(*_: object, **__: object) -> str:
        return "192.0.2.9"

    def download(*_: object) -> Path:
        raise Unavailable(DOWNLOAD)

    def run(content: dict[str, str]) -> Result:
        for path, text in content.items():
            files.write(tmp_path / "root" / path, text.encode())
        others = "NumCPU,Mem,SystemVerification,Hostname,Module-overlay,Module-br_netfilter,NetworkPolicies"
        return kfctl("init", "--kubernetes-version=v1.34.3", f"--ignore-preflight-errors={others}")

    fake_binary(binaries, "kubefort-agent", f'exec {sys.executable} -m kubefort_agent.main --root {tmp_path}/root "$@"')
    fake_binary(binaries, "matchpathcon", "echo system_u:object_r:bin_t:s0")
    for name in ("COORDINATOR", "IDENTITY"):
        monkeypatch.setattr(paths, name, tmp_path / name)
    monkeypatch.setattr("os.geteuid", lambda: 0)
    monkeypatch.setattr(this_host, "advertise_address", address)
    monkeypatch.setattr(bundles, "download", download)
    return run


def test_a_missing_container_policy_prevents_the_download(init: Init) -> None:
    result = init({"sys/fs/selinux/enforce": "1", "etc/os-release": "ID=rhel\n"})
    assert "dnf install container-selinux" in result.output
    assert (result.exit_code != 0, DOWNLOAD in result.output) == (True, False)


def test_denied_signals_are_a_warning_before_the_download(init: Init, binaries: Path) -> None:
    fake_binary(binaries, "containerd", "echo containerd v2.2.2")
    apparmor = {"sys/module/apparmor/parameters/enabled": "Y\n", "sbin/apparmor_parser": ""}
    output = init({**apparmor, f"proc/sys/{STACKING.replace('.', '/')}": "1\n"}).output
    assert output.index(STACKING) < output.index(DOWNLOAD)
