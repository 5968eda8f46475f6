"""The output of `make packages` and `make repo`, with the real apt, dnf, rpm and QEMU. Needs an x86_64 machine."""

import os
import re
import shutil
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest
import yaml
from kubefort import __version__

import build
from tests.lab import debian, proxy
from tests.lab.shell import run
from tests.support.paths import REPOSITORY

pytestmark = pytest.mark.timeout(1800)
TOOLS = (
    *("gpg=gnupg", "gpg-agent=gnupg", "apt-ftparchive=apt-utils", "rpmsign=rpm", "createrepo_c=createrepo-c"),
    *("dnf=dnf", "qemu-aarch64=qemu-user", "/usr/aarch64-linux-gnu/lib/libc.so.6=libc6-arm64-cross"),
)
GLIBC = ("libc.so.6", "libm.so.6", "libdl.so.2", "libpthread.so.0", "librt.so.1", "libutil.so.1")
CONFIG = yaml.safe_load((build.HERE / "nfpm.yaml").read_text())
UNITS = "kubefort-coordinator.service kubefort-agent.service kubefort-vip.service"


@pytest.fixture(scope="module")
def signed(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Path]:
    run("sh", build.HERE / "apt-needs", *TOOLS, timeout=900, env=proxy.variables())
    run(sys.executable, build.HERE / "build.py", timeout=1500, env=proxy.variables())
    directory, keys = tmp_path_factory.mktemp("repo"), tmp_path_factory.mktemp("keys")
    script = (sys.executable, build.HERE / "repository.py", build.DIST, directory)
    run("env", "--unset=KUBEFORT_SIGNING_KEY", f"XDG_DATA_HOME={keys}", *script, timeout=600)
    yield directory
    run("gpgconf", "--homedir", keys / "kubefort-packages/gnupg", "--kill", "gpg-agent")


@pytest.fixture
def repo(signed: Path, tmp_path: Path) -> Path:
    return Path(shutil.copytree(signed, tmp_path / "repo"))


def tamper(path: Path) -> None:
    content = bytearray(path.read_bytes())
    if path.suffix in (".deb", ".rpm"):
        content[len(content) // 2] ^= 1
    else:
        content = content.replace(b"Kubefort", b"Kubef0rt").replace(b"<revision>", b"<revision>1")
    assert content != path.read_bytes()
    path.write_bytes(content)


@pytest.mark.parametrize("changed", ["", "InRelease", "Packages", "*amd64.deb"])
def test_apt_downloads_only_what_is_signed(repo: Path, tmp_path: Path, changed: str) -> None:
    if changed:
        tamper(next((repo / "deb").glob(changed)))
    (tmp_path / "lists/partial").mkdir(parents=True)
    (tmp_path / "sources.list").write_text(f"deb [signed-by={repo}/kubefort.asc] copy:{repo}/deb ./\n")
    options = (
        *(f"Dir::Etc::SourceList={tmp_path}/sources.list", "Dir::Etc::SourceParts=-", "APT::Sandbox::User=root"),
        *(f"Dir::State::Lists={tmp_path}/lists", f"Dir::Cache={tmp_path}"),
    )
    apt = ["apt-get", *(f"-o{option}" for option in options)]
    codes = [
        subprocess.run([*apt, *words], cwd=tmp_path).returncode for words in (["update"], ["download", "kubefort"])
    ]
    assert [code == 0 for code in codes] == [changed in ("", "*amd64.deb"), not changed]
    assert len(list(tmp_path.glob("*.deb"))) == (0 if changed else 1)


def nfpm(config: Path, target: Path, **environment: str) -> None:
    words = (Path(sys.executable).with_name("nfpm"), "package", "-f", config, "-p", "rpm", "-t", target)
    subprocess.run(words, cwd=REPOSITORY, env=os.environ | environment, check=True)


@pytest.fixture
def root(tmp_path: Path) -> Path:
    """A root directory with only glibc, a shell, install(1), and a systemctl that records its arguments."""
    root = tmp_path / "root"
    for name in ("bin", "lib64", "proc", "dev", "run/systemd/system"):
        (root / name).mkdir(parents=True)
    (root / "lib").mkdir()
    (root / "lib/x86_64-linux-gnu").symlink_to("../lib64")
    for name in (*GLIBC, "ld-linux-x86-64.so.2"):
        shutil.copy(f"/lib/x86_64-linux-gnu/{name}", root / "lib64")
    shutil.copy(next(debian.unpacked("bookworm", "busybox-static").rglob("bin/busybox")), root / "bin")
    (root / "bin/sh").symlink_to("busybox")
    shutil.copy("/usr/bin/install", root / "bin")
    for library in re.findall(r"=> (/\S+)", run("ldd", "/usr/bin/install")):
        shutil.copy(library, root / "lib64")
    (root / "bin/systemctl").write_text('#!/bin/sh\necho "$*" >>/calls\n')
    (root / "bin/systemctl").chmod(0o755)
    # The dependencies in parentheses apply only to a host with SELinux.
    required = [name for name in CONFIG["overrides"]["rpm"]["depends"][1:] if not name.startswith("(")]
    provides = ["glibc = 2.34", "/bin/sh", *required]
    (tmp_path / "base.yaml").write_text(
        yaml.dump({"name": "base", "arch": "all", "version": "1", "provides": provides})
    )
    nfpm(tmp_path / "base.yaml", tmp_path / "base.rpm")
    assert dnf(root, None, "install", tmp_path / "base.rpm")
    return root


def dnf(root: Path, repo: Path | None, *words: str | Path) -> bool:
    """Run dnf with the repository definition from the documentation, and return whether it succeeded."""
    directory = root / "etc/yum.repos.d"
    directory.mkdir(parents=True, exist_ok=True)
    if repo:
        lines = (f"baseurl=file://{repo}/rpm", f"gpgkey=file://{repo}/kubefort.asc", "gpgcheck=1", "repo_gpgcheck=1")
        (directory / "kubefort.repo").write_text("\n".join(("[kubefort]", "name=Kubefort", *lines)))
    options = ("--assumeyes", "--releasever=9", f"--installroot={root}", f"--setopt=reposdir={directory}")
    return subprocess.run(["dnf", *options, *words]).returncode == 0


def calls(root: Path) -> list[str]:
    found = (root / "calls").read_text().splitlines()
    (root / "calls").unlink()
    return [call for call in found if not call.startswith(("daemon-reload", "--quiet is-"))]


def version(root: Path) -> str:
    return run("unshare", f"--root={root}", "--mount-proc", "/usr/bin/kfctl", "version", "--client", timeout=120)


def test_dnf_installs_upgrades_and_removes_the_package(repo: Path, root: Path, tmp_path: Path) -> None:
    assert dnf(root, repo, "install", "kubefort")
    assert calls(root) == [f"preset {UNITS}"]
    assert __version__ in version(root)
    kept = {root / "etc/kubefort/agent.yaml", root / "var/lib/kubefort/coordinator/pki/cluster/ca.key"}
    for path in kept:
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_text("kept")

    nfpm(build.HERE / "nfpm.yaml", tmp_path / "newer.rpm", KUBEFORT_VERSION="99.0.0", KUBEFORT_ARCH="amd64")
    assert dnf(root, repo, "upgrade", tmp_path / "newer.rpm")
    assert run("rpm", f"--root={root}", "--query", "--queryformat=%{VERSION}", "kubefort") == "99.0.0"
    assert [call.split()[0] for call in calls(root)] == ["restart", "try-restart"]
    # A self-upgrade rolls back with this command.
    run(
        "rpm",
        f"--root={root}",
        "--upgrade",
        "--oldpackage",
        "--replacepkgs",
        *repo.glob("rpm/*.x86_64.rpm"),
        timeout=300,
    )
    assert [call.split()[0] for call in calls(root)] == ["restart", "try-restart"]
    assert __version__ in version(root)

    assert dnf(root, repo, "remove", "kubefort")
    assert calls(root) == [f"stop {UNITS}", f"--no-reload disable {UNITS}"]
    assert not [*(root / "usr").rglob("*kubefort*"), *(root / "usr").rglob("*kfctl*")]
    assert {path.read_text() for path in kept} == {"kept"}


@pytest.mark.parametrize("changed", ["repodata/repomd.xml", "*.x86_64.rpm"])
def test_dnf_refuses_a_modified_repository(repo: Path, root: Path, changed: str) -> None:
    tamper(next((repo / "rpm").glob(changed)))
    assert not dnf(root, repo, "install", "kubefort")
    assert not (root / "usr/bin/kfctl").exists()


@pytest.mark.usefixtures("signed")
def test_the_arm64_binaries_start(tmp_path: Path) -> None:
    run("dpkg-deb", "--extract", *build.DIST.glob("*_arm64.deb"), tmp_path, timeout=300)
    python = ("qemu-aarch64", "-L", "/usr/aarch64-linux-gnu", tmp_path / "usr/lib/kubefort/bin/python", "-IB")
    for launcher in tmp_path.glob("usr/*bin/*"):
        assert "usage" in run(*python, launcher, "--help", timeout=600).lower()
    code = "import cryptography.x509, grpc, minio, platform, psutil, pyrage, sqlite3, ssl; print(platform.machine())"
    assert run(*python, "-c", code, timeout=600).strip() == "aarch64"
