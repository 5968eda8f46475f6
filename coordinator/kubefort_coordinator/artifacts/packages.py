"""Kubefort's own packages, as the coordinator keeps them for hosts: a folder for each version."""

from __future__ import annotations

import hashlib
import re
import shutil
from collections.abc import Collection
from pathlib import Path

from kubefort.errors import InvalidInput, Refused
from kubefort.model import document
from kubefort.model.spec import Artifact
from kubefort.system import files

from kubefort_coordinator.util.disk_space import require_disk_space

SUMS, INDEX = "SHA256SUMS", "index.json"
_LINE = re.compile(
    r"(?P<sha256>[0-9a-f]{64}) [ *]"
    r"(?P<file>(?:kubefort-[a-z]+|kfctl)[-_](?P<version>[0-9][0-9A-Za-z.+~]*)(?:_\w+\.deb|-\d+\.\w+\.rpm))"
)
_DEBIAN = {"x86_64": "amd64", "aarch64": "arm64"}
_HINT = f"name a folder on the coordinator's host with the packages of one release and their {SUMS}"


def read(directory: Path) -> tuple[str, tuple[Artifact, ...]]:
    """Version and packages of a release's folder, of those that were copied there. Raises InvalidInput."""
    try:
        lines = map(_LINE.fullmatch, (directory / SUMS).read_text(errors="replace").splitlines())
        found = [line for line in lines if line and (directory / line["file"]).is_file()]
    except OSError as error:
        raise InvalidInput(f"{directory / SUMS}: {error.strerror}", _HINT) from error
    versions = sorted({line["version"] for line in found})
    if len(versions) != 1:
        raise InvalidInput(f"{directory} has packages of {' and '.join(versions) or 'no version'} of Kubefort", _HINT)
    return versions[0], tuple(
        Artifact("package", line["file"], line["sha256"], (directory / line["file"]).stat().st_size) for line in found
    )


class Packages:
    """A version counts once its index is written, which comes last."""

    def __init__(self, directory: Path) -> None:
        self._directory = directory

    def add(self, source: Path) -> None:
        """Copy a release in. Blocks. Raises InvalidInput where a checksum is wrong."""
        version, packages = read(source)
        require_disk_space(self._directory, sum(each.size for each in packages), f"the packages of {version}")
        for each in packages:
            try:
                content = (source / each.name).read_bytes()
            except OSError as error:
                raise InvalidInput(f"{source / each.name}: {error.strerror}", _HINT) from error
            if hashlib.sha256(content).hexdigest() != each.sha256:
                raise InvalidInput(f"{source / each.name} has not the checksum that {SUMS} names", "copy it again")
            files.write(self._directory / version / each.sha256, content, 0o600)
        files.write(self._directory / version / INDEX, document.encode(packages), 0o600)

    def versions(self) -> set[str]:
        return {index.parent.name for index in self._directory.glob(f"*/{INDEX}")}

    def of(self, version: str, machine: str) -> tuple[Artifact, ...]:
        """A version's packages for a kind of machine, as uname names it. Raises Refused where there are none."""
        if version not in self.versions():
            raise missing(version)
        index = self._directory / version / INDEX
        endings = ("_all.deb", f"_{_DEBIAN.get(machine)}.deb", ".noarch.rpm", f".{machine}.rpm")
        found = document.decode(index.read_bytes(), tuple[Artifact, ...], str(index))
        return tuple(each for each in found if each.name.endswith(endings))

    def find(self, sha256: str) -> Path | None:
        """The file with that checksum."""
        return next((file for file in self._directory.glob("*/*") if file.name == sha256), None)

    def prune(self, versions: Collection[str]) -> None:
        """Remove all others."""
        for version in self.versions().difference(versions):
            files.remove(self._directory / version / INDEX)
            shutil.rmtree(self._directory / version)


def missing(version: str) -> Refused:
    return Refused(
        f"the coordinator has no packages of Kubefort {version}: it needs the new ones, and those to go back to",
        f"{_HINT}: --packages FOLDER, once for each version",
    )
