"""Build all packages: `python packaging/build.py` writes dist/*.deb, dist/*.rpm and dist/SHA256SUMS.

    build/packages/<package>/   staging directory for modules and launchers, recreated by every build
    packaging/nfpm/*.yaml       contents and dependencies of each package, for both .deb and .rpm

Builds are reproducible: every timestamp in a package is the commit time (SOURCE_DATE_EPOCH).
"""

from __future__ import annotations

import asyncio
import gzip
import os
import platform
import shutil
import sys
from collections.abc import Mapping
from pathlib import Path

from click.testing import CliRunner
from kfctl.main import cli
from kubefort import __version__
from kubefort.errors import KubefortError
from kubefort.system import files
from kubefort.system.process import run

from pages import manual
from wheels import third_party

HERE = Path(__file__).resolve().parent
TOP = HERE.parent
STAGE = TOP / "build/packages"
DIST = TOP / "dist"
MACHINES = {"x86_64": "amd64", "aarch64": "arm64"}
# Package -> source directory of its modules.
MODULES = {
    "common": "proto/kubefort",
    "agent": "agent/kubefort_agent",
    "coordinator": "coordinator/kubefort_coordinator",
    "kfctl": "coordinator/kfctl",
}
# Package -> launcher file name -> module whose main() the launcher calls.
LAUNCHERS = {
    "agent": {"kubefort-agent": "kubefort_agent.main", "kubefort-vip": "kubefort_agent.vip.main"},
    "coordinator": {"kubefort-coordinator": "kubefort_coordinator.main"},
    "kfctl": {"launcher": "kfctl.main"},
}
NOT_INSTALLED = shutil.ignore_patterns("__pycache__", "*.pyi", "*.proto", "py.typed", ".*")


def launcher(module: str) -> str:
    """Return the source of an executable that loads the packaged modules and calls `module.main`."""
    return (HERE / "launcher.in").read_text().replace("@MODULE@", module)


def compressed(source: str) -> bytes:
    return gzip.compress(source.encode(), mtime=0)


def stage_modules() -> None:
    for package, source in MODULES.items():
        shutil.copytree(TOP / source, STAGE / package / Path(source).name, ignore=NOT_INSTALLED)
        for name, module in LAUNCHERS.get(package, {}).items():
            (STAGE / package / name).write_text(launcher(module))


def stage_documents() -> None:
    for shell in ("bash", "zsh", "fish"):
        script = CliRunner().invoke(cli, ["completion", shell], catch_exceptions=False).output
        (STAGE / "kfctl" / f"completion.{shell}").write_text(script)
    directory = STAGE / "man"
    directory.mkdir()
    for page in (HERE / "man").glob("*.8"):
        (directory / f"{page.name}.gz").write_bytes(compressed(page.read_text().replace("@VERSION@", __version__)))
    (directory / "kfctl.1.gz").write_bytes(compressed(manual(cli, "kfctl", __version__)))
    (STAGE / "changelog.gz").write_bytes(compressed((TOP / "CHANGELOG.md").read_text()))


def set_mtimes(directory: Path, epoch: int) -> None:
    """Set the modification time of a directory tree, because packages record file times."""
    for path in [directory, *directory.rglob("*")]:
        os.utime(path, (epoch, epoch))


async def commit_time() -> int:
    """Return SOURCE_DATE_EPOCH, or else the time of the last commit, in seconds since the epoch."""
    given = os.environ.get("SOURCE_DATE_EPOCH")
    return int(given or (await run("git", "-C", str(TOP), "log", "-1", "--format=%ct")).stdout)


async def pack(config: Path, packager: str, environment: Mapping[str, str]) -> Path:
    """Run nfpm for one package and return the path of the package file."""
    nfpm = Path(sys.executable).parent / "nfpm"
    arguments = ("package", "--config", str(config), "--packager", packager, "--target", str(DIST))
    result = await run("env", "-C", str(TOP), str(nfpm), *arguments, timeout=300, env=environment)
    return TOP / result.stdout.split("created package:")[1].strip()


async def build() -> list[Path]:
    """Build all packages and return their paths."""
    machine = platform.machine()
    if machine not in MACHINES:
        raise KubefortError(f"cannot build packages on {machine}; supported: {', '.join(MACHINES)}")
    os.umask(0o022)
    modules, epoch = await third_party(machine), await commit_time()
    for directory in (STAGE, DIST):
        shutil.rmtree(directory, ignore_errors=True)
        directory.mkdir(parents=True)
    stage_modules()
    stage_documents()
    for directory in (STAGE, modules):
        set_mtimes(directory, epoch)
    environment = {
        "KUBEFORT_VERSION": __version__,
        "KUBEFORT_ARCH": MACHINES[machine],
        "KUBEFORT_THIRD_PARTY": str(modules),
        "SOURCE_DATE_EPOCH": str(epoch),
    }
    configs = sorted((HERE / "nfpm").glob("*.yaml"))
    packages = await asyncio.gather(*(pack(config, kind, environment) for config in configs for kind in ("deb", "rpm")))
    files.write(DIST / "SHA256SUMS", "".join(f"{files.sha256(package)}  {package.name}\n" for package in packages))
    return packages


def main() -> None:
    try:
        packages = asyncio.run(build())
    except KubefortError as error:
        sys.exit(f"packages: {error}")
    for package in packages:
        print(f"{package.relative_to(TOP)}  {package.stat().st_size / 1e6:.1f} MB")


if __name__ == "__main__":
    main()
