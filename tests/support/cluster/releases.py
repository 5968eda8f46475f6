"""Build packages of other Kubefort versions: the last release, and repackaged copies of dist/."""

import shutil
import sys
import tempfile
import zipfile
from collections.abc import Mapping
from pathlib import Path

from kubefort import __version__
from kubefort.migrations import last_release
from kubefort.system import files

from tests.lab import paths, proxy
from tests.lab.shell import LabError, run, say
from tests.support.cluster import fails_late
from tests.support.cluster.operator import PYTHON, package
from tests.support.paths import REPOSITORY

_FAILS_LATE = f"#!{PYTHON} -IBXutf8\n{Path(fails_late.__file__).read_text()}"

FAILS_LATE = {"kubefort-agent": _FAILS_LATE, "kubefort-coordinator": _FAILS_LATE}
"""The executables of a package that migrates the state and writes the agent's files before it fails."""
FAILS_AT_ONCE = {"kubefort-coordinator": "#!/bin/sh\nexit 1\n"}
"""The executable of a package whose coordinator never starts."""


def last_release_packages() -> Path:
    """Return a directory with the last release's package and its SHA256SUMS. The first call builds it from git."""
    return paths.build_once(paths.cache() / "releases" / last_release.COMMIT, _build_last_release)


def _build_last_release(target: Path) -> None:
    """Build with the Makefile and the pinned tools of that commit, so that no later change gets into the package."""
    commit_time = _commit_time(last_release.COMMIT)
    say(f"building Kubefort {last_release.VERSION} from commit {last_release.COMMIT} (once)")
    with tempfile.TemporaryDirectory(dir=target) as temporary:
        archive = Path(temporary, "source.tar")
        tree = Path(temporary, "source")
        run("git", "-C", REPOSITORY, "archive", f"--output={archive}", last_release.COMMIT, timeout=300)
        shutil.unpack_archive(archive, tree, filter="tar")
        # The tree has no history from which the build could take the time of its files.
        variables = {**proxy.variables(), "SOURCE_DATE_EPOCH": commit_time}
        run("make", "-C", tree, "deb", f"BASE_PYTHON={sys.executable}", timeout=1800, env=variables)
        shutil.copytree(tree / "dist", target, dirs_exist_ok=True)


def _commit_time(commit: str) -> str:
    """Return the time of a commit in seconds since the epoch. Raise LabError if this clone lacks the commit."""
    try:
        return run("git", "-C", REPOSITORY, "log", "-1", "--format=%ct", f"{commit}^{{commit}}", "--").strip()
    except LabError as error:
        raise LabError(
            f"cannot build the last release: this clone has no commit {commit}; "
            f"if the clone is shallow, run `git fetch --unshallow`\n{error}"
        ) from None


def with_version(home: Path, version: str) -> None:
    """Change the version of the modules in an unpacked /usr/lib/kubefort, replacing the archive as dpkg does."""
    with tempfile.TemporaryDirectory(dir=home) as temporary, zipfile.ZipFile(home / "lib/kubefort.zip") as archive:
        archive.extractall(temporary)
        module, fresh = Path(temporary, "kubefort/__init__.py"), Path(temporary, "fresh.zip")
        module.write_text(module.read_text().replace(__version__, version))
        run(home / "bin/python", "-IB", REPOSITORY / "packaging/runtime/archive.py", temporary, fresh, timeout=300)
        fresh.replace(home / "lib/kubefort.zip")


def release(directory: Path, version: str, executables: Mapping[str, str] | None = None) -> Path:
    """Repackage dist/ as `version`, with SHA256SUMS, and return the package's path.

    `executables` replaces files in /usr/sbin (name → text), for example with FAILS_LATE.
    """
    directory.mkdir(exist_ok=True)
    built = directory / package().name.replace(__version__, version)
    with tempfile.TemporaryDirectory() as temporary:
        root = Path(temporary, "root")
        run("dpkg-deb", "--raw-extract", package(), root, timeout=120)
        (root / "DEBIAN/md5sums").unlink(missing_ok=True)
        (root / "DEBIAN/control").write_text((root / "DEBIAN/control").read_text().replace(__version__, version))
        with_version(root / "usr/lib/kubefort", version)
        for name, text in (executables or {}).items():
            (root / "usr/sbin" / name).write_text(text)
        run("dpkg-deb", "--build", "-Zzstd", "-z1", root, built, timeout=120)
    (directory / "SHA256SUMS").write_text(f"{files.sha256(built)}  {built.name}\n")
    return built
