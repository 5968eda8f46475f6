"""Build the packages into dist/: a .deb, an .rpm and an SBOM for each architecture, kfctl's wheel, and SHA256SUMS.

`python packaging/build.py --native-deb` builds only the .deb for this machine, which is all that the lab needs.

    build/packages/         staging directory, recreated by every build
    packaging/nfpm.yaml     contents and dependencies, for both .deb and .rpm

Builds are reproducible: every timestamp in a package is the commit time (SOURCE_DATE_EPOCH).
"""

import argparse
import asyncio
import gzip
import os
import platform
import shutil
import sys
from collections.abc import Mapping, Sequence
from pathlib import Path

from click.testing import CliRunner
from kfctl.main import cli
from kubefort import __version__
from kubefort.errors import KubefortError
from kubefort.system import files
from kubefort.system.process import run

import interpreter
import kfctl_wheel
import sbom
from pages import manual

HERE = Path(__file__).resolve().parent
TOP = HERE.parent
STAGE = TOP / "build/packages"
NOT_INSTALLED = shutil.ignore_patterns("__pycache__", "*.pyi", "*.proto", "py.typed", ".*")
DIST = TOP / "dist"
MACHINES = {"x86_64": "amd64", "aarch64": "arm64"}
MODULES = ("proto/kubefort", "agent/kubefort_agent", "coordinator/kubefort_coordinator", "coordinator/kfctl")
# Launcher -> the module whose main() it calls.
LAUNCHERS = {
    "kubefort-agent": "kubefort_agent.main",
    "kubefort-vip": "kubefort_agent.vip.main",
    "kubefort-coordinator": "kubefort_coordinator.main",
    "kfctl": "kfctl.main",
}
PAGE = "kfctl/dashboard/static"
"""The only data files. They are installed next to the place at which their package's modules appear."""


def launcher(module: str) -> str:
    """Return the source of an executable that loads the packaged modules and calls `module.main`."""
    return (HERE / "launcher.in").read_text().replace("@MODULE@", module)


def compressed(source: str) -> bytes:
    return gzip.compress(source.encode(), mtime=0)


async def stage_modules(python: Path) -> None:
    for source in MODULES:
        shutil.copytree(TOP / source, STAGE / "sources" / Path(source).name, ignore=NOT_INSTALLED)
    (STAGE / "sources" / PAGE).rename(STAGE / "page")
    for directory in (STAGE / "page").glob("**/"):
        directory.chmod(0o755)  # copytree keeps the modes of the checkout, which depend on its umask
    if others := [path for path in (STAGE / "sources").rglob("*") if path.is_file() and path.suffix != ".py"]:
        raise KubefortError(
            f"cannot package {others[0]}: the archive holds only modules", "move the data into a module"
        )
    await interpreter.compile_archive(python, STAGE / "sources", STAGE / "kubefort.zip")
    for name, module in LAUNCHERS.items():
        (STAGE / name).write_text(launcher(module))


def stage_documents() -> None:
    for shell in ("bash", "zsh", "fish"):
        script = CliRunner().invoke(cli, ["completion", shell], catch_exceptions=False).output
        (STAGE / f"completion.{shell}").write_text(script)
    directory = STAGE / "man"
    directory.mkdir()
    for page in (HERE / "man").glob("*.8"):
        (directory / f"{page.name}.gz").write_bytes(compressed(page.read_text().replace("@VERSION@", __version__)))
    (directory / "kfctl.1.gz").write_bytes(compressed(manual(cli, "kfctl", __version__)))
    (STAGE / "changelog.gz").write_bytes(compressed((TOP / "CHANGELOG.md").read_text()))


def set_mtimes(directory: Path, epoch: int) -> None:
    """Set the modification time of a directory tree, because packages record file times."""
    for path in [directory, *directory.rglob("*")]:
        os.utime(path, (epoch, epoch), follow_symlinks=False)


async def commit_time() -> int:
    """Return SOURCE_DATE_EPOCH, or else the time of the last commit, in seconds since the epoch."""
    given = os.environ.get("SOURCE_DATE_EPOCH")
    return int(given or (await run("git", "-C", str(TOP), "log", "-1", "--format=%ct")).stdout)


async def pack(packager: str, environment: Mapping[str, str]) -> Path:
    """Run nfpm and return the path of the package file."""
    nfpm = Path(sys.executable).parent / "nfpm"
    arguments = ("package", "--config", str(HERE / "nfpm.yaml"), "--packager", packager, "--target", str(DIST))
    result = await run("env", "-C", str(TOP), str(nfpm), *arguments, timeout=900, env=environment)
    return TOP / result.stdout.split("created package:")[1].strip()


async def build_for(machine: str, kinds: Sequence[str], epoch: int) -> list[Path]:
    """Build the packages and the SBOM of one architecture from the staged modules."""
    python, architecture = await interpreter.ensure(machine), MACHINES[machine]
    directory = STAGE / architecture
    shutil.copytree(python.tree, directory / "tree", symlinks=True)
    shutil.copy(STAGE / "kubefort.zip", directory / "tree/lib")
    (modules,) = (directory / "tree/lib").glob("python-*/modules")
    shutil.copytree(STAGE / "page", modules / PAGE, copy_function=shutil.copyfile)
    components = (*python.components, *sbom.vendored(STAGE / "page/vendor"))
    described = DIST / f"kubefort_{__version__}_{architecture}.cdx.json"
    described.write_text(sbom.document(components, __version__, architecture, epoch))
    shutil.copy(described, directory / "sbom.cdx.json")
    (directory / "licenses.gz").write_bytes(compressed(sbom.license_texts(components)))
    set_mtimes(STAGE, epoch)
    environment = {"KUBEFORT_VERSION": __version__, "KUBEFORT_ARCH": architecture, "SOURCE_DATE_EPOCH": str(epoch)}
    return [*await asyncio.gather(*(pack(kind, environment) for kind in kinds)), described]


async def build(machines: Sequence[str], kinds: Sequence[str], *, with_wheel: bool = False) -> list[Path]:
    """Build packages of these kinds ("deb", "rpm") for these architectures (`uname -m`), and return the files."""
    if platform.machine() not in MACHINES:
        raise KubefortError(f"cannot build packages on {platform.machine()}; supported: {', '.join(MACHINES)}")
    os.umask(0o022)
    native, epoch = await interpreter.ensure(platform.machine()), await commit_time()
    for directory in (STAGE, DIST):
        shutil.rmtree(directory, ignore_errors=True)
        directory.mkdir(parents=True)
    await stage_modules(native.tree / "bin/python")
    stage_documents()
    built = [path for machine in machines for path in await build_for(machine, kinds, epoch)]
    if with_wheel:
        built.append(await kfctl_wheel.build(DIST))
    files.write(DIST / "SHA256SUMS", "".join(f"{files.sha256(path)}  {path.name}\n" for path in built))
    return built


def main() -> None:
    parser = argparse.ArgumentParser(description="Build the packages into dist/.")
    parser.add_argument("--native-deb", action="store_true", help="build only the .deb for this machine")
    if parser.parse_args().native_deb:
        work = build([platform.machine()], ["deb"])
    else:
        work = build(list(MACHINES), ["deb", "rpm"], with_wheel=True)
    try:
        built = asyncio.run(work)
    except KubefortError as error:
        sys.exit(f"packages: {error}")
    for path in built:
        print(f"{path.relative_to(TOP)}  {path.stat().st_size / 1e6:.1f} MB")


if __name__ == "__main__":
    main()
