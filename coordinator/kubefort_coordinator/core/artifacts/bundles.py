"""Store bundles on the coordinator, to serve them to agents."""

import dataclasses
import errno
import os
import shlex
import shutil
import threading
from collections.abc import Callable, Iterable, Mapping, Sequence
from pathlib import Path

from kubefort.errors import InvalidInput, KubefortError, Refused
from kubefort.model import document, versions
from kubefort.model.hosts.spec import Artifact
from kubefort.model.releases.bundle import (
    MANIFEST,
    SIGNATURE,
    Bundle,
    BundleArtifact,
    Manifest,
    decode_bundle,
    merge_addons,
    read_bundle,
    read_manifest,
)
from kubefort.system import file_status, files, paths, untrusted_files
from kubefort.system.etcdutl import TOOLS
from msgspec.structs import replace

from kubefort_coordinator.core.artifacts.uploads import UPLOADS
from kubefort_coordinator.core.util.disk_space import disk_full_error, require_disk_space

CHUNK = untrusted_files.CHUNK
_DISCARDED = ".discarded"

Gate = Callable[[Bundle, Callable[[], None] | None], None]
"""Raises if a bundle may not be stored, and otherwise calls the function that stores it, if one is given."""


def _admit_any(bundle: Bundle, store: Callable[[], None] | None) -> None:
    if store is not None:
        store()


class Bundles:
    """The coordinator's bundles, each in a directory named after its Kubernetes version."""

    def __init__(self, directory: Path) -> None:
        self._directory = directory
        self._manifests: dict[str, Manifest] = {}
        self._adding = threading.Lock()

    def recover(self) -> None:
        """Clean up after an `add` or a deletion that crashed. Call this before the first `add`.

        `add` copies a bundle to .VERSION.new, and moves the one that it replaces to .VERSION.old.
        """
        for old in self._directory.glob(".*.old"):
            version = old.name.removeprefix(".").removesuffix(".old")
            if not file_status.exists(self._directory / version):
                os.replace(old, self._directory / version)
        for leftover in (*self._directory.glob(".*.old"), *self._directory.glob(".*.new")):
            shutil.rmtree(leftover, ignore_errors=True)
        self.delete_discarded()

    def directories(self) -> set[str]:
        """Return the versions that have a directory here, including those whose bundle is incomplete."""
        return {
            path.name
            for path in self._directory.glob("v*")
            if versions.is_version(path.name) and file_status.is_dir(path)
        }

    def discard(self, unused: Iterable[str]) -> list[str]:
        """Take bundles out of use, each with one rename, and return their versions. Then call `delete_discarded`.

        Nothing is discarded during an `add`, which may have found that its bundle is stored already. A download
        that has opened its file goes on.
        """
        if not self._adding.acquire(blocking=False):
            return []
        try:
            discarded = sorted(unused)
            for version in discarded:
                files.set_aside(self._directory / version, f".{version}{_DISCARDED}")
                self._manifests.pop(version, None)
            return discarded
        finally:
            self._adding.release()

    def delete_discarded(self) -> None:
        """Delete the files of the discarded bundles. Blocks."""
        for directory in self._directory.glob(f".v*{_DISCARDED}*"):
            shutil.rmtree(directory, ignore_errors=True)

    def add(
        self, source: Path, keys: Sequence[str] = (), gate: Gate = _admit_any, addons_from: str | None = None
    ) -> Manifest:
        """Copy and verify a bundle, unless the same one is already stored and intact. Blocks.

        `gate` raises if the bundle may not be stored. It is called twice: with None before the files are copied, and
        afterwards with a function that stores the bundle, which it calls if the check still passes.
        If there is a bundle for the version `addons_from`, the new one also gets the charts and images of its add-ons.

        Raises InvalidInput if a file is missing or has the wrong checksum, and Refused if there are `keys` and none of
        them signed the bundle.
        """
        with self._adding:  # if kfctl is interrupted and re-run, the first copy is still in progress
            bundle = read_bundle(source, keys)
            version = bundle.manifest.kubernetes_version
            inherited: dict[BundleArtifact, Path] = {}
            if addons_from is not None and self.has(addons_from):
                bundle, inherited = self._with_addons(bundle, addons_from)
                bundle.require_signed(keys)  # no signature covers a changed manifest
            gate(bundle, None)  # only checks
            staged = self._directory / f".{version}.new"
            replaced = self._directory / f".{version}.old"
            try:
                if self._is_stored(bundle):
                    if keys:  # nothing is copied, but with trusted keys, files that were altered are still refused
                        for artifact in bundle.manifest.artifacts:
                            _verify(source, artifact)
                    gate(bundle, lambda: None)  # there is nothing left to store
                else:
                    self._stage(source, bundle, staged, inherited)
                    gate(bundle, lambda: self._replace(version, staged, replaced))
                    shutil.rmtree(replaced, ignore_errors=True)
            except OSError as error:
                if error.errno in (errno.ENOSPC, errno.EDQUOT):
                    raise disk_full_error(
                        self._directory, f"no space left in {self._directory} for the bundle {source}"
                    ) from error
                hint = f"check the bundle with `kfctl verify {shlex.quote(str(source))}`"
                raise KubefortError(f"cannot copy the bundle {source}: {error}", hint) from error
            finally:
                shutil.rmtree(staged, ignore_errors=True)
            return bundle.manifest

    def _with_addons(self, bundle: Bundle, base_version: str) -> tuple[Bundle, dict[BundleArtifact, Path]]:
        """Return the bundle with the add-ons' files of a stored one, and the path of each file that it gains."""
        merged = merge_addons(bundle.manifest.artifacts, self.get(base_version))
        if merged.artifacts == bundle.manifest.artifacts:
            return bundle, {}
        content = document.encode(replace(bundle.manifest, artifacts=merged.artifacts))
        file = dataclasses.replace(bundle.file, content=content, signature=b"")
        inherited = {copy: self.path(base_version, original) for copy, original in merged.originals.items()}
        return decode_bundle(file, f"{MANIFEST} with the add-ons of {base_version}"), inherited

    def _is_stored(self, bundle: Bundle) -> bool:
        """Return whether the same bundle is stored and intact. An unsigned bundle equals its signed copy."""
        version = bundle.manifest.kubernetes_version
        try:
            stored = read_bundle(self._directory / version).file
            has_same_manifest = stored.content == bundle.file.content
            has_new_signature = bool(bundle.file.signature) and bundle.file.signature != stored.signature
            return has_same_manifest and not has_new_signature and self.damage(version) is None
        except InvalidInput:
            return False

    def damage(self, version: str) -> str | None:
        """Describe the first file of a stored bundle that is missing or has changed, or return None. Blocks."""
        for artifact in self.get(version).artifacts:
            try:
                untrusted_files.verify(self._directory / version, artifact.file, artifact.sha256, artifact.size)
            except InvalidInput as error:
                return error.message
            except OSError as error:
                return f"{artifact.file}: {error.strerror}"
        return None

    def _stage(self, source: Path, bundle: Bundle, staged: Path, inherited: Mapping[BundleArtifact, Path]) -> None:
        """Hard-link or copy a bundle's files into the directory `staged`, verify them, and make them durable.

        The files are in `source`, except for those whose paths are in `inherited`.
        """
        manifest = bundle.manifest
        shutil.rmtree(staged, ignore_errors=True)
        require_disk_space(self._directory, manifest.size, f"the bundle for {manifest.kubernetes_version}")
        private_directories = (paths.INCOMING, self._directory.with_name(UPLOADS))
        for artifact in manifest.artifacts:
            files.make_directory((staged / artifact.file).parent, 0o700)
            if original := inherited.get(artifact):
                _verify(original.parent, replace(artifact, file=original.name), copy_to=staged / artifact.file)
            elif _try_hard_link(source, staged, artifact.file, private_directories):
                _verify(staged, artifact)
            else:
                _verify(source, artifact, copy_to=staged / artifact.file)
        bundle.file.write(staged)
        for directory in {(staged / artifact.file).parent for artifact in manifest.artifacts}:
            files.sync_directory(directory)

    def _replace(self, version: str, staged: Path, replaced: Path) -> None:
        target = self._directory / version
        if file_status.exists(target):
            os.replace(target, replaced)
        os.replace(staged, target)
        files.sync_directory(self._directory)
        self._manifests.pop(version, None)

    def has(self, version: str) -> bool:
        """Return whether a bundle is stored. `version` can be any text from a request."""
        return versions.is_version(version) and file_status.is_file(self._directory / version / MANIFEST)

    def with_manifest(self, manifest: Manifest) -> Bundles:
        """Return a view whose `get` and `artifacts` answer as if this bundle had been added."""
        view = Bundles(self._directory)
        view._manifests = {**self._manifests, manifest.kubernetes_version: manifest}
        return view

    def require_signed(self, version: str, keys: Sequence[str]) -> None:
        """Raise Refused unless one of `keys`, if any, signed a stored bundle. It may be older than the keys."""
        self.get(version)  # raises if there is no such bundle
        if keys:
            read_bundle(self._directory / version, keys)  # checks the signature

    def all(self) -> list[Manifest]:
        """Return the manifests of all bundles, sorted by version."""
        return [self.get(path.parent.name) for path in sorted(self._directory.glob(f"v*/{MANIFEST}"))]

    def get(self, version: str) -> Manifest:
        """Return the manifest of the bundle for a Kubernetes version. Raises Refused if there is none."""
        if version not in self._manifests:
            if not self.has(version):
                hint = f"run `kfctl bundle create {version} --output-dir DIR`, then `kfctl bundle add DIR`"
                raise Refused(f"there is no bundle for {version}", hint)
            self._manifests[version] = read_manifest(self._directory / version)
        return self._manifests[version]

    def artifacts(self, version: str) -> tuple[Artifact, ...]:
        """Return the files of a bundle that hosts may need."""
        return tuple(entry.artifact for entry in self.get(version).artifacts if entry.is_for_hosts)

    def require_binaries(self, version: str, components: Iterable[str]) -> None:
        """Raise Refused if the bundle lacks a binary for any of these components, which are to run as systemd units."""
        existing = {artifact.name for artifact in self.artifacts(version) if artifact.kind == "binary"}
        missing = [name for name in components if name not in existing]
        if missing:
            raise Refused(
                f"the bundle for {version} has only images, no binaries, for {', '.join(missing)}",
                "recreate it with `kfctl bundle create`, then run `kfctl bundle add`",
            )

    def require_addons(self, version: str, current: str, addons: Sequence[str]) -> None:
        """Raise Refused if a bundle lacks charts or images that the `current` one has for these add-ons.

        After an upgrade, the hosts remove the images of the old bundle, and without a registry no pod could start.
        """
        lost = self.get(version).lacks(self.get(current), addons) if self.has(current) else []
        if lost:
            names = ", ".join(artifact.ref or artifact.name for artifact in lost[:5])
            raise Refused(
                f"the bundle for {version} lacks {len(lost)} of the add-ons' charts and images, such as {names}",
                f"run `kfctl bundle create {version} --base DIR`, then `kfctl bundle add`; DIR is the bundle for "
                f"{current}, which the coordinator keeps in {self._directory / current}",
            )

    def executable(self, version: str, name: str) -> Path | None:
        """Return a binary of a bundle, ready to run, or None if there is no such bundle or binary."""
        if not self.has(version):
            return None
        for artifact in self.get(version).artifacts:
            if artifact.kind == "binary" and artifact.name == name:
                binary = self.path(version, artifact)
                binary.chmod(0o700)
                return binary
        return None

    def path(self, version: str, artifact: BundleArtifact) -> Path:
        return self._directory / version / artifact.file

    def restore_tool(self, version: str) -> Path:
        """Return the executable that restores etcd snapshots. Raises Refused if the bundle has none."""
        manifest = self.get(version)
        etcd_minor = tuple(map(int, manifest.etcd_version.split(".")[:2]))
        # etcdutl is preferred. From etcd 3.6 on, etcdctl can no longer restore snapshots.
        usable_tools = TOOLS if etcd_minor < (3, 6) else TOOLS[:1]
        for name in usable_tools:
            if binary := self.executable(version, name):
                return binary
        raise Refused(
            f"the bundle for {version} has no {TOOLS[0]}, which is needed to verify and restore etcd snapshots",
            "recreate it with `kfctl bundle create`, then run `kfctl bundle add`",
        )

    def copies(self) -> dict[str, tuple[Artifact, ...]]:
        """Return version → the files of its bundle, named by relative path, with the manifest last."""
        files_by_version = {}
        for manifest in self.all():
            directory = self._directory / manifest.kubernetes_version
            artifacts = [Artifact("file", entry.file, entry.sha256, entry.size) for entry in manifest.artifacts]
            for file in (directory / SIGNATURE, directory / MANIFEST):
                if file_status.is_file(file):
                    artifacts.append(Artifact("file", file.name, files.sha256(file), file.stat().st_size))
            files_by_version[directory.name] = tuple(artifacts)
        return files_by_version

    def find(self, sha256: str) -> Path:
        """Return the file with this checksum. Raises Refused if no bundle has it."""
        for version, artifacts in self.copies().items():
            for artifact in artifacts:
                if artifact.sha256 == sha256:
                    return self._directory / version / artifact.name
        raise Refused(f"no bundle has the artifact {sha256}")


def _try_hard_link(source: Path, target: Path, name: str, private_directories: Iterable[Path]) -> bool:
    """Hard-link the file `name` from `source` into `target` if no other user can change it. Return whether it did."""
    file = Path(os.path.realpath(source)) / name
    is_private = any(Path(os.path.realpath(directory)) in file.parents for directory in private_directories)
    has_symlink = str(file) != os.path.realpath(file)
    if not is_private or has_symlink:
        return False
    try:
        with untrusted_files.open_regular(file.parent, file.name) as opened:
            stat = os.fstat(opened.fileno())
            has_other_owner = stat.st_uid != os.geteuid()
            has_other_links = stat.st_nlink != 1  # it could be changed through a link outside the private directory
            if has_other_owner or has_other_links:
                return False
            os.fsync(opened.fileno())
        os.link(file, target / name)
    except OSError:
        return False
    return True


def _verify(directory: Path, artifact: BundleArtifact, copy_to: Path | None = None) -> None:
    """Raise InvalidInput unless a file has its checksum and size. With `copy_to`, copy it there while reading it."""
    try:
        untrusted_files.verify(directory, artifact.file, artifact.sha256, artifact.size, copy_to)
    except InvalidInput as error:
        raise InvalidInput(
            f"the bundle is damaged: {error.message}", "copy the bundle again, then check it with `kfctl verify`"
        ) from error
