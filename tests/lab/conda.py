"""Unpack conda-forge packages without conda.

A .conda file is a zip archive whose pkg-*.tar.zst member holds the files; older packages are plain .tar.bz2 archives.
Source: conda's documentation, "Package file format".
"""

import os
import tarfile
import zipfile
from dataclasses import dataclass
from pathlib import Path

from tests.lab import download

CHANNEL = os.environ.get("KUBEFORT_LAB_CONDA_CHANNEL", "https://conda.anaconda.org/conda-forge")


@dataclass(frozen=True)
class Package:
    """A linux-64 package, pinned by its file name (name-version-build.conda) and its SHA-256 in hex."""

    filename: str
    sha256: str


def unpack(package: Package, target: Path) -> None:
    """Download and verify `package`, then extract its files (bin/, lib/, ...) into `target`. Raises LabError."""
    archive = download.file(f"{CHANNEL}/linux-64/{package.filename}", package.sha256)
    if package.filename.endswith(".tar.bz2"):
        with tarfile.open(archive, "r:bz2") as tar:
            _extract(tar, target)
        return
    with zipfile.ZipFile(archive) as outer:
        (member,) = (name for name in outer.namelist() if name.startswith("pkg-"))
        with outer.open(member) as compressed, tarfile.open(fileobj=compressed, mode="r|zst") as tar:
            _extract(tar, target)


def _extract(tar: tarfile.TarFile, target: Path) -> None:
    wanted = (member for member in tar if not member.name.startswith("info/"))
    tar.extractall(target, members=wanted, filter="tar")
