"""Build packages of other Kubefort versions: repackaged copies of dist/, and the previous release."""

from __future__ import annotations

import os
import sys
import tempfile
from pathlib import Path

from kubefort import __version__
from kubefort.system import files

from tests.lab.shell import run
from tests.support.cluster.operator import PACKAGES, packages
from tests.support.paths import REPOSITORY

BEFORE_ANY_RELEASE = "3497112"
"""The commit to use as the previous release until there is a tag. Older commits use different field names."""


def release(directory: Path, version: str, broken: str = "") -> list[Path]:
    """Repackage dist/ as `version`, with SHA256SUMS. The binary named `broken`, if any, exits with an error."""
    built = []
    directory.mkdir(exist_ok=True)
    for package in packages():
        with tempfile.TemporaryDirectory() as temporary:
            root = Path(temporary, "root")
            run("dpkg-deb", "--raw-extract", package, root, timeout=120)
            (root / "DEBIAN" / "md5sums").unlink(missing_ok=True)
            for file in (root / "DEBIAN/control", root / "usr/lib/kubefort/kubefort/__init__.py"):
                if file.exists():
                    file.write_text(file.read_text().replace(__version__, version))
            if (binary := root / "usr/sbin" / broken).is_file():
                binary.write_text("#!/bin/sh\nexit 1\n")
            built.append(directory / package.name.replace(__version__, version))
            run("dpkg-deb", "--build", "-Zgzip", "-z1", root, built[-1], timeout=120)
    (directory / "SHA256SUMS").write_text("".join(f"{files.sha256(each)}  {each.name}\n" for each in built))
    return built


def previous(directory: Path) -> list[Path]:
    """Build the packages of the release before this commit from its sources."""
    git = ("git", "-C", REPOSITORY)
    tags = run(*git, "tag", "--list", "v*", "--merged=HEAD", "--no-contains=HEAD", "--sort=version:refname").split()
    run(*git, "archive", f"--output={directory}/sources.tar", tags[-1] if tags else BEFORE_ANY_RELEASE)
    run("tar", "-xf", directory / "sources.tar", "-C", directory)
    sources = f"PYTHONPATH={directory}/proto:{directory}/agent:{directory}/coordinator"
    path = f"PATH={Path(sys.executable).parent}:{os.environ['PATH']}"
    run(
        "env",
        path,
        "SOURCE_DATE_EPOCH=1700000000",
        sources,
        sys.executable,
        directory / "packaging/build.py",
        timeout=900,
    )
    return [next((directory / "dist").glob(f"{name}_*.deb")) for name in PACKAGES]
