"""Store Kubefort's own packages for self-upgrades, in one directory per version."""

import os
import shutil
from collections.abc import Collection, Iterable, Sequence
from pathlib import Path

from kubefort.errors import Refused
from kubefort.model import document
from kubefort.model.hosts.spec import Artifact
from kubefort.model.releases.release import HINT, MAX_SUMS_BYTES, SIGN_HINT, SUMS, listed, read_release
from kubefort.system import files
from kubefort.system.signatures import SignedFile

from kubefort_coordinator.core.context import Coordinator
from kubefort_coordinator.core.util.disk_space import require_disk_space

INDEX = "index.json"
_DEBIAN_ARCHITECTURES = {"x86_64": "amd64", "aarch64": "arm64"}


def read(directory: Path, keys: Sequence[str] = ()) -> tuple[str, tuple[Artifact, ...]]:
    """Return a release directory's version and those of its listed packages that exist. See `read_release`."""
    release = read_release(directory, keys)
    return release.version, release.packages


def require_for_host(available: Iterable[Artifact], version: str, host: str, architecture: str) -> tuple[Artifact, ...]:
    """Return the .deb and the .rpm for a host's architecture (`uname -m`). Raises Refused if there is neither."""
    endings = (f"_{_DEBIAN_ARCHITECTURES.get(architecture, architecture)}.deb", f".{architecture}.rpm")
    matching = tuple(package for package in available if package.name.endswith(endings))
    if not matching:
        raise Refused(
            f"the coordinator has no package of Kubefort {version} for {host} (expected *{' or *'.join(endings)})",
            f"{HINT}, including that file: pass --packages DIR",
        )
    return matching


class PackageStore:
    """The stored packages. A version is available once its index, the last file to be written, exists."""

    def __init__(self, directory: Path) -> None:
        self._directory = directory

    def add(self, source: Path, keys: Sequence[str] = ()) -> None:
        """Copy and verify a release. Blocks.

        Raises InvalidInput if a checksum is wrong, and Refused if there are `keys` and none of them signed the release.
        """
        release = read_release(source, keys)
        staging = self._directory / ".new"
        target = self._directory / release.version
        shutil.rmtree(staging, ignore_errors=True)
        require_disk_space(
            self._directory, sum(package.size for package in release.packages), f"Kubefort {release.version}"
        )
        try:
            files.make_directory(staging, 0o700)
            for package in release.packages:
                release.verify_package(package, staging / package.name)
            files.make_directory(target, 0o700)
            for package in release.packages:
                os.replace(staging / package.name, target / package.sha256)
        finally:
            shutil.rmtree(staging, ignore_errors=True)
        release.sums.write(target)
        files.write(target / INDEX, document.encode(release.packages), 0o600)

    def versions(self) -> set[str]:
        return {index.parent.name for index in self._directory.glob(f"*/{INDEX}")}

    def of(self, version: str, keys: Sequence[str] = ()) -> tuple[Artifact, ...]:
        """Return a version's packages. Raises Refused for an unknown version, or if none of `keys` signed it."""
        if version not in self.versions():
            raise missing(version)
        index = self._directory / version / INDEX
        packages = document.decode(index.read_bytes(), tuple[Artifact, ...], str(index))
        if not keys:
            return packages
        try:
            sums = SignedFile.read(index.with_name(SUMS), MAX_SUMS_BYTES)
        except OSError as error:
            raise missing(version) from error
        sums.verify(keys, SIGN_HINT)
        signed = {(line["file"], line["sha256"]) for line in listed(sums)}
        return tuple(package for package in packages if (package.name, package.sha256) in signed)

    def find(self, sha256: str) -> Path | None:
        """Return the file with this checksum, or None."""
        return next((file for file in self._directory.glob("*/*") if file.name == sha256), None)

    def prune(self, versions: Collection[str]) -> None:
        """Delete all versions except these, including what a crash has left without an index."""
        for directory in self._directory.glob("[0-9]*"):
            if directory.name not in versions:
                files.remove(directory / INDEX)
                shutil.rmtree(directory)


def stored_packages(coordinator: Coordinator) -> PackageStore:
    return PackageStore(coordinator.directory / "packages")


def missing(version: str) -> Refused:
    return Refused(
        f"the coordinator has no packages for Kubefort {version} (it needs the new version, and the old for rollback)",
        f"{HINT}: pass --packages DIR once for each version",
    )
