"""Download and unpack the third-party modules for kubefort-common.

    <cache>/<key>/common    wheels for all supported Python versions (pure Python or the stable ABI)
    <cache>/<key>/cp310 …   wheels for one Python version

The key is a hash of the pinned requirements, the architecture and this file, so an unchanged set is unpacked only once.
"""

from __future__ import annotations

import asyncio
import hashlib
import os
import shutil
import sys
import tempfile
import zipfile
from dataclasses import dataclass
from pathlib import Path, PurePosixPath

from kubefort.system.process import run

HERE = Path(__file__).resolve().parent
REQUIREMENTS = HERE / "requirements.txt"
PYTHONS = ("3.10", "3.11", "3.12", "3.13")
# manylinux_2_28 is the glibc of Debian 10, Ubuntu 20.04 and EL 8; some wheels use the older tags.
PLATFORMS = ("manylinux_2_28", "manylinux_2_17", "manylinux2014")
EXCLUDED_DIRECTORIES = frozenset({"tests", "SelfTest", "__pycache__"})
EXCLUDED_SUFFIXES = (".pyi", ".pxd", ".pyx", ".pxi", ".c", ".h", ".dist-info/RECORD", ".dist-info/WHEEL")


@dataclass(frozen=True)
class Wheel:
    """A wheel file, named {name}-{version}(-{build})?-{python}-{abi}-{platform}.whl (PEP 427)."""

    path: Path

    @property
    def project(self) -> str:
        return self.path.name.split("-")[0].lower().replace("_", "-")

    @property
    def is_universal(self) -> bool:
        """Whether the wheel works on every later Python 3 version, because it uses no ABI or the stable ABI."""
        return self.path.name.split("-")[-2] in ("none", "abi3")


def pinned() -> list[str]:
    """Return the requirements in requirements.txt, without comments."""
    lines = (line.split("#")[0].strip() for line in REQUIREMENTS.read_text().splitlines())
    return [line for line in lines if line]


def cache() -> Path:
    base = os.environ.get("XDG_CACHE_HOME") or "~/.cache"
    return Path(base).expanduser() / "kubefort-packages"


def wanted(entry: str) -> bool:
    """Return whether a file in a wheel is needed at run time. Tests, stubs and C sources are not."""
    return not (EXCLUDED_DIRECTORIES & set(PurePosixPath(entry).parts[:-1]) or entry.endswith(EXCLUDED_SUFFIXES))


def place(entry: str) -> str | None:
    """Return the install path of a file in a wheel, or None for scripts and other data that is not installed."""
    top, _, rest = entry.partition("/")
    if not top.endswith(".data"):
        return entry
    scheme, _, inner = rest.partition("/")
    return inner if scheme in ("purelib", "platlib") else None


def unpack(wheel: Wheel, directory: Path) -> None:
    with zipfile.ZipFile(wheel.path) as archive:
        for info in archive.infolist():
            name = place(info.filename)
            if info.is_dir() or name is None or not wanted(name):
                continue
            target = directory / name
            if not target.resolve().is_relative_to(directory.resolve()):
                sys.exit(f"{wheel.path.name} contains {info.filename}, which is outside the target directory")
            target.parent.mkdir(parents=True, exist_ok=True)
            target.write_bytes(archive.read(info))


async def download(requirements: list[str], python: str, machine: str, directory: Path) -> list[Wheel]:
    """Download the wheels of exactly these requirements for one Python version, without dependencies."""
    directory.mkdir(parents=True)
    await run(
        *(sys.executable, "-m", "pip", "download", "--quiet", "--disable-pip-version-check", "--no-deps"),
        *("--only-binary=:all:", "--implementation", "cp", "--python-version", python),
        *(word for platform in PLATFORMS for word in ("--platform", f"{platform}_{machine}")),
        *("--dest", str(directory), *requirements),
        timeout=600,
    )
    return [Wheel(path) for path in sorted(directory.glob("*.whl"))]


async def gather(machine: str, target: Path, scratch: Path) -> None:
    """Unpack all wheels into `target`. Version-specific wheels are downloaded once per Python version."""
    first, *others = PYTHONS
    found = await download(pinned(), first, machine, scratch / first)
    single = {wheel.project for wheel in found if not wheel.is_universal}
    again = [line for line in pinned() if line.split("==")[0].lower().replace("_", "-") in single]
    rest = await asyncio.gather(*(download(again, python, machine, scratch / python) for python in others))
    for wheel in found:
        unpack(wheel, target / ("common" if wheel.is_universal else abi_tag(first)))
    for python, wheels in zip(others, rest, strict=True):
        for wheel in wheels:
            unpack(wheel, target / abi_tag(python))


def abi_tag(python: str) -> str:
    return "cp" + python.replace(".", "")


async def third_party(machine: str) -> Path:
    """Return the cached directory with `common` and `cp3xx` for an architecture, creating it if necessary."""
    text = "\n".join([*pinned(), machine, *PYTHONS, Path(__file__).read_text()])
    target = cache() / hashlib.sha256(text.encode()).hexdigest()[:16]
    if target.is_dir():
        return target
    print(f"downloading third-party modules for Python {PYTHONS[0]} to {PYTHONS[-1]} ({machine})")
    cache().mkdir(parents=True, exist_ok=True)
    with tempfile.TemporaryDirectory(dir=cache()) as temporary:
        fresh = Path(temporary) / "tree"
        await gather(machine, fresh, Path(temporary) / "wheels")
        try:
            fresh.rename(target)
        except OSError:
            if not target.is_dir():
                raise
    prune_cache(target)
    return target


def prune_cache(keep: Path) -> None:
    """Delete cached module sets, except for `keep` and the two most recent others."""
    sets = sorted((path for path in cache().iterdir() if len(path.name) == 16), key=lambda path: path.stat().st_mtime)
    for path in [path for path in sets if path != keep][:-2]:
        shutil.rmtree(path, ignore_errors=True)
