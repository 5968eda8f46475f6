"""Bundles: directories with a manifest and the binaries and images of one Kubernetes version."""

import hashlib
import re
from collections import Counter
from collections.abc import Collection, Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Literal, NamedTuple

from msgspec.structs import replace

from kubefort.errors import InvalidInput, Refused
from kubefort.model import document
from kubefort.model.document import Document
from kubefort.model.hosts.spec import Artifact
from kubefort.model.releases import artifact_rules
from kubefort.model.releases.runtimes import numbers
from kubefort.model.settings.addons import HELM
from kubefort.model.versions import DEFAULT, not_supported, parse
from kubefort.system import signatures
from kubefort.system.signatures import SignedFile

MANIFEST = "manifest.json"
SIGNATURE = MANIFEST + signatures.SUFFIX
MAX_MANIFEST_BYTES = 1 << 20
MAX_ARTIFACTS = 1000
SIGN_HINT = (
    "get the signed bundle, or sign it with `openssl dgst -sha256 -sign KEY -out manifest.json.sig manifest.json`; "
    "then add it"
)

Architecture = Literal["amd64", "arm64"]
ARCHITECTURES: dict[str, Architecture] = {"x86_64": "amd64", "aarch64": "arm64"}
"""The output of `uname -m` → the name that Kubernetes releases use."""


class BundleArtifact(Document, frozen=True):
    """A file in a bundle. `file` is relative to the bundle, `size` is in bytes, and `ref` is an image reference.

    The kind "runtime" is containerd, containerd-shim-runc-v2, ctr or runc, and the kind "cni" is a CNI plugin. For
    these two kinds, `version` is the release that the file is from, such as "2.1.4". The kind "chart" is the
    archive of a Helm chart, or the manifest of an add-on by name; see
    kubefort.model.settings.addons.Addon.artifact_name.
    `addons` names the add-ons that need a chart or an image.
    """

    kind: Literal["binary", "image", "runtime", "cni", "chart"]
    name: str
    file: str
    sha256: str
    size: int
    ref: str = ""
    version: str = ""
    addons: tuple[str, ...] = ()

    @property
    def artifact(self) -> Artifact:
        """Return the artifact as it appears in a NodeSpec."""
        return Artifact(
            kind="file" if self.kind == "chart" else self.kind,
            name=self.name,
            sha256=self.sha256,
            size=self.size,
            ref=self.ref,
            version=self.version,
        )

    @property
    def is_for_hosts(self) -> bool:
        """Return whether hosts install the artifact. Only the coordinator uses helm and charts."""
        return self.kind != "chart" and (self.kind, self.name) != ("binary", HELM)


def _identity(artifact: BundleArtifact) -> tuple[str, str]:
    """Return what makes an artifact the same in two bundles: its kind, and its image reference or else its name."""
    return artifact.kind, artifact.ref or artifact.name


class Manifest(Document, frozen=True):
    """The content of manifest.json."""

    kubernetes_version: str
    etcd_version: str
    artifacts: tuple[BundleArtifact, ...]
    architecture: Architecture = "amd64"

    @property
    def size(self) -> int:
        """Return the total size of the artifacts in bytes."""
        return sum(artifact.size for artifact in self.artifacts)

    def lacks(self, other: Manifest, addons: Collection[str]) -> list[BundleArtifact]:
        """Return the charts and images that `other` has for any of these add-ons, and that this bundle does not."""
        present = {_identity(artifact) for artifact in self.artifacts}
        missing = []
        for artifact in other.artifacts:
            is_needed = any(name in addons for name in artifact.addons)
            if is_needed and _identity(artifact) not in present:
                missing.append(artifact)
        return missing

    def require_architecture(self, host: str, machine: str) -> None:
        """Raise Refused unless the bundle runs on `machine`, the host's `uname -m`. An empty `machine` is unknown."""
        host_arch = ARCHITECTURES.get(machine, machine)
        if host_arch and host_arch != self.architecture:
            raise Refused(
                f"the bundle for {self.kubernetes_version} is for {self.architecture}, but {host} is {host_arch}",
                "all hosts of a cluster must have the same architecture; to create a bundle for this one, run "
                f"`kfctl bundle create {self.kubernetes_version} --architecture {host_arch}`",
            )


class MergedArtifacts(NamedTuple):
    """A bundle's artifacts, with those of another bundle's add-ons.

    `originals` maps each artifact that must be copied to its entry in the other bundle.
    """

    artifacts: tuple[BundleArtifact, ...]
    originals: dict[BundleArtifact, BundleArtifact]


def merge_addons(artifacts: Sequence[BundleArtifact], base: Manifest) -> MergedArtifacts:
    """Add the charts and images that the bundle of another Kubernetes version has for its add-ons."""
    by_identity = {_identity(artifact): artifact for artifact in artifacts}
    originals = {}
    for original in base.artifacts:
        if not original.addons:
            continue
        identity = _identity(original)
        if identity in by_identity:
            by_identity[identity] = replace(by_identity[identity], addons=original.addons)
            continue
        copy = original
        if original.kind == "image":  # a short name, such as "pause", belongs to the new version's image
            name = unique_image_name(original.ref)
            copy = replace(original, name=name, file=f"images/{name}.tar")
        by_identity[identity] = copy
        originals[copy] = original
    return MergedArtifacts(tuple(by_identity.values()), originals)


def unique_image_name(reference: str) -> str:
    """Return an artifact name for an image that no other image has, such as "pause-0123456789ab"."""
    short_name = re.split("[:@]", reference.rpartition("/")[2])[0]
    return f"{short_name[:40]}-{hashlib.sha256(reference.encode()).hexdigest()[:12]}"


@dataclass(frozen=True)
class Bundle:
    """A valid manifest, and the bytes that it was decoded from."""

    manifest: Manifest
    file: SignedFile

    def require_signed(self, keys: Sequence[str]) -> str:
        """Return the signer's fingerprint, or "" without `keys`. Raises Refused if none of them signed the bundle."""
        return self.file.verify(keys, SIGN_HINT)


def read_manifest(directory: Path) -> Manifest:
    """Read a bundle's manifest. Raises InvalidInput if it is missing, invalid, or points outside the bundle."""
    return read_bundle(directory).manifest


def read_bundle(directory: Path, keys: Sequence[str] = ()) -> Bundle:
    """Read a manifest and its signature. Raises InvalidInput, or Refused if there are `keys` and none signed it."""
    path = directory / MANIFEST
    try:
        file = SignedFile.read(path, MAX_MANIFEST_BYTES)
    except PermissionError as error:
        raise InvalidInput(f"cannot read {path}: permission denied", "run kfctl as root (sudo kfctl ...)") from error
    except OSError as error:
        name = SIGNATURE if str(error.filename).endswith(SIGNATURE) else MANIFEST
        raise InvalidInput(
            f"{directory} is not a bundle: {name}: {error.strerror}",
            f"run `kfctl bundle create {DEFAULT}` to create one",
        ) from error
    file.verify(keys, SIGN_HINT)
    return decode_bundle(file, str(path))


def decode_bundle(file: SignedFile, path: str) -> Bundle:
    """Return the bundle whose manifest is in `file`. Raises InvalidInput, which names `path`, if that is invalid."""
    manifest = document.decode(file.content, Manifest, path)
    for problem in _check_results(manifest):
        if problem is not None:
            raise InvalidInput(f"{path}: {problem}", "recreate the bundle with `kfctl bundle create`")
    return Bundle(manifest, file)


def _check_results(manifest: Manifest) -> Iterator[str | None]:
    """Yield the results of a manifest's checks: the text of a problem, or None, which the caller skips.

    The caller must stop at the first problem, because a check assumes that the earlier ones passed.
    """
    yield artifact_rules.name_problem("Kubernetes version", manifest.kubernetes_version)
    yield not_supported(manifest.kubernetes_version)
    canonical_version = str(parse(manifest.kubernetes_version))
    if canonical_version != manifest.kubernetes_version:
        yield f"invalid Kubernetes version {manifest.kubernetes_version} (expected {canonical_version})"
    yield artifact_rules.name_problem("etcd version", manifest.etcd_version)
    if not re.match(r"\d+\.\d+(\.|$)", manifest.etcd_version):
        yield f"invalid etcd version {manifest.etcd_version} (expected X.Y.Z)"
    if len(manifest.artifacts) > MAX_ARTIFACTS:
        yield f"{len(manifest.artifacts)} artifacts (expected at most {MAX_ARTIFACTS})"
    for entry in manifest.artifacts:
        yield artifact_rules.path_problem(entry.file)
        yield artifact_rules.problem(entry.artifact)
        for addon in entry.addons:
            yield artifact_rules.name_problem("add-on", addon)
        if entry.kind == "runtime" and not numbers(entry.version):
            yield f'{entry.name} has the version "{entry.version}" (expected X.Y.Z)'
    for name in _duplicate_names(manifest):
        yield f"the {name} is used more than once"


def _duplicate_names(manifest: Manifest) -> list[str]:
    """Return the files, artifact names and image references that are used twice, such as "binary kubelet"."""
    names = [f"file {MANIFEST}", f"file {SIGNATURE}"]
    for entry in manifest.artifacts:
        kind = "binary" if entry.kind == "runtime" else entry.kind  # they share a directory on the hosts
        names.append(f"file {entry.file}")
        names.append(f"{kind} {entry.name}")
        if entry.ref:
            names.append(f"reference {entry.ref}")
    return [name for name, count in Counter(names).items() if count > 1]
