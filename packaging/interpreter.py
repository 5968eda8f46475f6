"""Assemble the part of /usr/lib/kubefort that is not Kubefort's code: Python and the third-party modules.

    bin/python, bin/python._pth     conda-forge's Python, and its fixed module search path
    lib/*.so.*                      its shared libraries, which the binary's RPATH prefers to LD_LIBRARY_PATH
    lib/startup.zip                 what Python imports before it can read the archives
    lib/python-KEY/libraries.zip    the standard library and the wheels' modules (see runtime/archive.py)
    lib/python-KEY/modules/         extension modules and data files
    ssl/                            OpenSSL's directory, where nfpm.yaml adds links to the host's CAs

KEY is a hash of the pins and of the code that assembles the tree. The tree is cached under that name.
"""

import fcntl
import hashlib
import os
import platform
import shutil
import tempfile
import time
from dataclasses import dataclass
from pathlib import Path

import msgspec
from kubefort.errors import KubefortError
from kubefort.system.process import run

import conda
import elf
import wheels
from sbom import Component

HERE = Path(__file__).resolve().parent
HOME = "/usr/lib/kubefort"
PYTHON = "3.15"
GLIBC = (2, 28)
"""The oldest glibc that the package runs on. EL 9 has 2.34, and Ubuntu 22.04 has 2.35."""
UNUSED = shutil.ignore_patterns(
    *("__pycache__", "site-packages", "lib-dynload", "config-*", "test", "idlelib", "tkinter", "turtle*", "ensurepip"),
    *("venv", "pydoc_data", "curses", "dbm", "_pyrepl", "__phello__", "*.txt", "*.rst", "macholib"),
    *("_test*", "*_test.*", "xx*", "_xx*", "_tkinter.*", "_curses*", "readline.*", "_dbm.*", "_gdbm.*", "_uuid.*"),
    *("_interp*", "_lsprof.*", "*.orig", "*.ini"),
)
LIBRARIES = ("bz2", "crypto", "expat", "ffi", "gcc_s", "lzma", "mpdec", "sqlite3", "ssl", "stdc++", "z", "zstd")
BUNDLED_CAS = ("certifi/cacert.pem", "grpc/_cython/_credentials/roots.pem")
LISTED_PACKAGES = ("apprise/attachment", "apprise/config", "apprise/plugins")
"""Apprise finds its plugins with os.listdir, and then imports them by name.

So each module gets an empty directory, which dpkg does not have to sync as it does a file.
"""
UNUSED_DATA = ("apprise/assets", "apprise/i18n")
RECIPE = ("interpreter.py", "conda.py", "elf.py", "wheels.py", "runtime/archive.py", "runtime/sitecustomize.py")
UNUSED_CACHE_S = 14 * 86400


@dataclass(frozen=True)
class Interpreter:
    """An assembled tree, and the third-party software in it."""

    tree: Path
    components: tuple[Component, ...]


def cache() -> Path:
    base = os.environ.get("XDG_CACHE_HOME") or "~/.cache"
    return Path(base).expanduser() / "kubefort-packages"


async def compile_archive(python: Path, directory: Path, target: Path) -> None:
    """Compile the modules in `directory` with `python`, a build of PYTHON for this machine."""
    (cache() / "bytecode").mkdir(parents=True, exist_ok=True)
    words = (python, "-IB", HERE / "runtime/archive.py", directory, target, cache() / "bytecode")
    await run(*map(str, words), timeout=1800)


def copy_binaries(prefix: Path, tree: Path) -> None:
    """Copy Python and its libraries. Each library is one file, named as binaries ask for it (its soname)."""
    shutil.copy(prefix / f"bin/python{PYTHON}", tree / "bin/python")
    for name in LIBRARIES:
        versions = sorted((prefix / "lib").glob(f"lib{name}.so.*"), key=lambda path: len(path.name))
        soname = "libbz2.so.1.0" if name == "bz2" else versions[0].name
        shutil.copy(prefix / "lib" / soname, tree / "lib" / soname)


def finish_binaries(tree: Path, build_directories: set[str]) -> None:
    """Strip the binaries, and point them to HOME: OpenSSL would otherwise read its configuration from /home/conda."""
    for path in (path for path in tree.rglob("*") if path.is_file() and not path.is_symlink()):
        content = path.read_bytes()
        path.chmod(0o755 if content.startswith(elf.MAGIC) else 0o644)
        if content.startswith(elf.MAGIC):
            content = elf.stripped(content)
            for directory in sorted(build_directories, key=len, reverse=True):
                content = elf.relocated(content, directory.encode(), HOME.encode())
            if elf.glibc(content) > GLIBC:
                raise KubefortError(f"{path.name} needs glibc {elf.glibc(content)} (expected at most {GLIBC})")
            path.write_bytes(content)


async def assemble(machine: str, key: str, tree: Path, scratch: Path) -> list[Component]:
    prefix, sources, startup = scratch / "conda", scratch / "sources", scratch / "startup"
    modules = tree / f"lib/python-{key}/modules"
    components, build_directories = [], set()
    for pin in conda.pinned(machine):
        component, directories = conda.unpack(pin, conda.download(pin, cache() / "downloads"), prefix)
        components.append(component)
        build_directories |= directories
    shutil.copytree(prefix / f"lib/python{PYTHON}", sources, ignore=UNUSED)
    shutil.copytree(prefix / f"lib/python{PYTHON}/lib-dynload", modules, ignore=UNUSED)
    for wheel in await wheels.download(PYTHON, machine, scratch / "wheels"):
        wheels.unpack(wheel, sources)
        components.append(wheels.describe(wheel))
    for directory in UNUSED_DATA:
        shutil.rmtree(sources / directory)
    for package in LISTED_PACKAGES:
        for module in (sources / package).iterdir():
            (modules / package / module.stem).mkdir(parents=True)
    for path in (path for path in sources.rglob("*") if path.is_file() and path.suffix != ".py"):
        target = modules / path.relative_to(sources)
        target.parent.mkdir(parents=True, exist_ok=True)
        if str(path.relative_to(sources)) in BUNDLED_CAS:
            target.symlink_to(os.path.relpath(tree / "ssl/cert.pem", target.parent))
        else:
            shutil.copy(path, target)
    for package in ("encodings", "importlib"):
        shutil.copytree(sources / package, startup / package)
    shutil.copy(HERE / "runtime/sitecustomize.py", startup)

    native = machine == platform.machine()
    python = prefix / f"bin/python{PYTHON}" if native else (await ensure(platform.machine())).tree / "bin/python"
    await compile_archive(python, sources, modules.parent / "libraries.zip")
    await compile_archive(python, startup, tree / "lib/startup.zip")
    await compile_archive(python, scratch / "nothing", tree / "lib/kubefort.zip")  # each build replaces this one
    (tree / "bin").mkdir()
    (tree / "bin/python._pth").write_text(f"../lib/startup.zip\n../{modules.relative_to(tree)}\nimport site\n")
    copy_binaries(prefix, tree)
    finish_binaries(tree, build_directories)
    return components


async def ensure(machine: str) -> Interpreter:
    """Return the cached tree for an architecture (`uname -m`), assembling it if necessary. Raises KubefortError."""
    inputs = [
        *map(str, conda.pinned(machine)),
        wheels.PINS.read_text(),
        *((HERE / name).read_text() for name in RECIPE),
    ]
    key = hashlib.sha256("\0".join(inputs).encode()).hexdigest()[:12]
    target = cache() / f"python-{machine}-{key}"
    (cache() / "downloads").mkdir(parents=True, exist_ok=True)
    if not target.is_dir():
        with (cache() / f"{machine}.lock").open("w") as lock, tempfile.TemporaryDirectory(dir=cache()) as temporary:
            fcntl.flock(lock, fcntl.LOCK_EX)
            if not target.is_dir():
                print(f"assembling Python {PYTHON} and the third-party modules for {machine}", flush=True)
                fresh = Path(temporary, "fresh")
                components = await assemble(machine, key, fresh / "tree", Path(temporary))
                (fresh / "components.json").write_bytes(msgspec.json.encode(components))
                await run("sync", "--file-system", str(fresh), timeout=600)
                fresh.rename(target)
    target.touch()
    for other in cache().glob("python-*"):
        if other.stat().st_mtime < time.time() - UNUSED_CACHE_S:
            shutil.rmtree(other, ignore_errors=True)
    described = (target / "components.json").read_bytes()
    return Interpreter(target / "tree", msgspec.json.decode(described, type=tuple[Component, ...]))
