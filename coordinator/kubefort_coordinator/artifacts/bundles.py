"""The coordinator's bundles: copied in and served to agents."""

from __future__ import annotations

import errno
import hashlib
import os
import shutil
import threading
from collections.abc import Iterable
from pathlib import Path

from kubefort.errors import InvalidInput, KubefortError, Refused
from kubefort.model import document
from kubefort.model.bundle import MANIFEST, BundleArtifact, Manifest, read_manifest
from kubefort.model.spec import Artifact
from kubefort.system import files
from kubefort.system.etcdutl import TOOLS

from kubefort_coordinator.util.disk_space import disk_full_error, require_disk_space

CHUNK = 256 << 10


class Bundles:
    """The coordinator's bundles, each in a folder named after its Kubernetes version."""

    def __init__(self, directory: Path) -> None:
        self._directory = directory
        self._manifests: dict[str, Manifest] = {}
        self._adding = threading.Lock()

    def recover(self) -> None:
        """Put right what a crash left of `add`; to be called before anybody may call that."""
        for old in self._directory.glob(".*.old"):
            there = self._directory / old.name[1 : -len(".old")]
            if not there.exists():
                os.replace(old, there)
        for left in (*self._directory.glob(".*.old"), *self._directory.glob(".*.new")):
            shutil.rmtree(left, ignore_errors=True)

    def add(self, source: Path) -> Manifest:
        """Copy a bundle in, verified; one that is there with the same manifest stays as it is. Blocks.

        Raises InvalidInput where a file is missing or its checksum is wrong.
        """
        with self._adding:  # who interrupts kfctl and types it again meets his first try, which goes on
            return self._add(source)

    def _add(self, source: Path) -> Manifest:
        manifest = read_manifest(source)
        target = self._directory / manifest.kubernetes_version
        if target.is_dir() and read_manifest(target) == manifest:
            return manifest
        fresh = self._directory / f".{manifest.kubernetes_version}.new"
        shutil.rmtree(fresh, ignore_errors=True)
        try:
            require_disk_space(self._directory, manifest.size, f"the bundle of {manifest.kubernetes_version}")
            for artifact in manifest.artifacts:
                _copy(source / artifact.file, fresh / artifact.file, artifact)
            files.write(fresh / MANIFEST, document.encode(manifest))
            for directory in {(fresh / artifact.file).parent for artifact in manifest.artifacts}:
                files.sync_directory(directory)
        except OSError as error:
            shutil.rmtree(fresh, ignore_errors=True)
            if error.errno in (errno.ENOSPC, errno.EDQUOT):
                raise disk_full_error(
                    self._directory, f"no space is left in {self._directory} for the bundle {source}"
                ) from error
            hint = f"see what is wrong with it: `kfctl bundle verify {source}`"
            raise KubefortError(f"copying the bundle {source}: {error}", hint) from error
        except KubefortError:
            shutil.rmtree(fresh, ignore_errors=True)
            raise
        old = self._directory / f".{manifest.kubernetes_version}.old"
        if target.exists():
            os.replace(target, old)
        os.replace(fresh, target)
        files.sync_directory(self._directory)
        shutil.rmtree(old, ignore_errors=True)
        self._manifests.pop(manifest.kubernetes_version, None)
        return manifest

    def all(self) -> list[Manifest]:
        """All bundles, by version."""
        return [self.get(path.parent.name) for path in sorted(self._directory.glob(f"v*/{MANIFEST}"))]

    def get(self, version: str) -> Manifest:
        """The bundle of a Kubernetes version; raises Refused where there is none."""
        if version not in self._manifests:
            directory = self._directory / version
            if not (directory / MANIFEST).is_file():
                raise Refused(f"there is no bundle for {version}", "add one with `kfctl bundle add FOLDER`")
            self._manifests[version] = read_manifest(directory)
        return self._manifests[version]

    def artifacts(self, version: str) -> tuple[Artifact, ...]:
        return tuple(line.artifact for line in self.get(version).artifacts)

    def require_binaries(self, version: str, components: Iterable[str]) -> None:
        """Raises Refused where the bundle of a version has no programs of components that shall run as units."""
        there = {artifact.name for artifact in self.artifacts(version) if artifact.kind == "binary"}
        missing = [name for name in components if name not in there]
        if missing:
            raise Refused(
                f"the bundle of {version} has no programs of {', '.join(missing)}, only images",
                "make it again with `kfctl bundle create`, then `kfctl bundle add` it",
            )

    def restore_tool(self, version: str) -> Path:
        """The program that restores etcd's snapshots, ready to be run here; raises Refused where a bundle has none."""
        manifest = self.get(version)
        old = tuple(map(int, manifest.etcd_version.split(".")[:2])) < (3, 6)
        for name in TOOLS if old else TOOLS[:1]:
            for line in manifest.artifacts:
                if (line.kind, line.name) == ("binary", name):
                    program = self._directory / version / line.file
                    program.chmod(0o700)
                    return program
        raise Refused(
            f"the bundle of {version} has no {TOOLS[0]}, which checks and restores copies of etcd's data",
            "make it again with `kfctl bundle create`, then `kfctl bundle add` it",
        )

    def copies(self) -> dict[str, tuple[Artifact, ...]]:
        """Version → all files of its bundle, named by their paths in it, the manifest last."""
        found = {}
        for manifest in self.all():
            index = self._directory / manifest.kubernetes_version / MANIFEST
            lines = (Artifact("file", line.file, line.sha256, line.size) for line in manifest.artifacts)
            found[index.parent.name] = (*lines, Artifact("file", MANIFEST, files.sha256(index), index.stat().st_size))
        return found

    def find(self, sha256: str) -> Path:
        """The file with that checksum; raises Refused where no bundle has it."""
        for version, lines in self.copies().items():
            for line in lines:
                if line.sha256 == sha256:
                    return self._directory / version / line.name
        raise Refused(f"no bundle has the artifact {sha256}")


def _copy(source: Path, target: Path, expected: BundleArtifact) -> None:
    digest, size = hashlib.sha256(), 0
    files.make_directory(target.parent, 0o700)
    with source.open("rb") as reader, target.open("wb") as writer:
        while chunk := reader.read(CHUNK):
            digest.update(chunk)
            size += len(chunk)
            writer.write(chunk)
        writer.flush()
        os.fsync(writer.fileno())
    if (digest.hexdigest(), size) != (expected.sha256, expected.size):
        raise InvalidInput(
            f"{source} is damaged: its checksum or size is not the one in the manifest",
            "copy the bundle again, then `kfctl bundle verify` it",
        )
