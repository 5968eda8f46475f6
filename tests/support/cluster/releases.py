"""Build packages of other Kubefort versions: the first release, and repackaged copies of dist/."""

import tempfile
import zipfile
from pathlib import Path

from kubefort import __version__
from kubefort.system import files

from tests.lab import proxy
from tests.lab.shell import LabError, run
from tests.support.cluster.operator import package
from tests.support.paths import REPOSITORY

FIRST = "0.1.0"
"""The oldest version from which a self-upgrade must work."""


def first_release(scratch: Path) -> Path:
    """Return a directory with the package of FIRST: dist/, or a build of its tag if the working tree is later."""
    if __version__ == FIRST:
        return REPOSITORY / "dist"
    if not run("git", "-C", REPOSITORY, "tag", "--list", f"v{FIRST}"):
        raise LabError(f"cannot build Kubefort {FIRST}: this clone has no tag v{FIRST}; run `git fetch --tags`")
    run("git", "clone", f"--branch=v{FIRST}", REPOSITORY, scratch, timeout=300)
    run("make", "-C", scratch, "deb", timeout=1200, env=proxy.variables())
    return scratch / "dist"


def with_version(home: Path, version: str) -> None:
    """Change the version of the modules in an unpacked /usr/lib/kubefort, replacing the archive as dpkg does."""
    with tempfile.TemporaryDirectory(dir=home) as temporary, zipfile.ZipFile(home / "lib/kubefort.zip") as archive:
        archive.extractall(temporary)
        module, fresh = Path(temporary, "kubefort/__init__.py"), Path(temporary, "fresh.zip")
        module.write_text(module.read_text().replace(__version__, version))
        run(home / "bin/python", "-IB", REPOSITORY / "packaging/runtime/archive.py", temporary, fresh, timeout=300)
        fresh.replace(home / "lib/kubefort.zip")


def release(directory: Path, version: str, broken: str = "") -> Path:
    """Repackage dist/ as `version`, with SHA256SUMS. The binary named `broken`, if any, exits with an error."""
    directory.mkdir(exist_ok=True)
    built = directory / package().name.replace(__version__, version)
    with tempfile.TemporaryDirectory() as temporary:
        root = Path(temporary, "root")
        run("dpkg-deb", "--raw-extract", package(), root, timeout=120)
        (root / "DEBIAN/md5sums").unlink(missing_ok=True)
        (root / "DEBIAN/control").write_text((root / "DEBIAN/control").read_text().replace(__version__, version))
        with_version(root / "usr/lib/kubefort", version)
        if (binary := root / "usr/sbin" / broken).is_file():
            binary.write_text("#!/bin/sh\nexit 1\n")
        run("dpkg-deb", "--build", "-Zzstd", "-z1", root, built, timeout=120)
    (directory / "SHA256SUMS").write_text(f"{files.sha256(built)}  {built.name}\n")
    return built
