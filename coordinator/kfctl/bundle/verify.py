"""Verify the files of a bundle against its manifest."""

from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Literal

from kubefort.errors import InvalidInput
from kubefort.model.releases.bundle import MANIFEST, Bundle, Manifest, read_bundle
from kubefort.model.releases.release import SUMS, read_release
from kubefort.system import file_status, untrusted_files


def verify(directory: Path, keys: Sequence[str] = ()) -> Manifest:
    """Verify every file of a bundle and return the manifest. See `read_bundle` and `verify_files` for the errors."""
    return verify_files(read_bundle(directory, keys))


def verify_files(bundle: Bundle) -> Manifest:
    """Verify every file of a bundle and return the manifest. Raises InvalidInput that lists the damaged files."""
    manifest = bundle.manifest
    directory = bundle.file.path.parent
    problems = []
    for artifact in manifest.artifacts:
        try:
            untrusted_files.verify(directory, artifact.file, artifact.sha256, artifact.size)
        except OSError as error:
            problems.append(f"{artifact.file}: {error.strerror}")
        except InvalidInput as error:
            problems.append(error.message)
    if problems:
        raise InvalidInput(
            f"{directory}: {len(problems)} of {len(manifest.artifacts)} files are damaged:\n" + "\n".join(problems),
            "copy the bundle again, or recreate it with `kfctl bundle create`",
        )
    return manifest


@dataclass(frozen=True)
class Verified:
    """A directory whose files match their checksums. `signer` is empty if no signature was checked."""

    kind: Literal["bundle", "release"]
    version: str
    files: int
    signer: str

    def __str__(self) -> str:
        return f"{self.kind} of {'Kubernetes' if self.kind == 'bundle' else 'Kubefort'} {self.version}"


def verify_directory(directory: Path, keys: Sequence[str] = ()) -> Verified:
    """Verify a bundle or a release. Raises InvalidInput, or Refused if there are `keys` and none of them signed it."""
    if file_status.exists(directory / MANIFEST):
        bundle = read_bundle(directory, keys)
        manifest = verify_files(bundle)
        signer = bundle.require_signed(keys)
        return Verified("bundle", manifest.kubernetes_version, len(manifest.artifacts), signer)
    if not file_status.exists(directory / SUMS):
        raise InvalidInput(
            f"{directory} has neither {MANIFEST} nor {SUMS}",
            "specify a directory from `kfctl bundle create`, or one with the packages of a Kubefort release",
        )
    release = read_release(directory, keys, with_wheel=True)
    for package in release.packages:
        release.verify_package(package)
    return Verified("release", release.version, len(release.packages), release.signer)
