"""The reconciler's state on disk: the last NodeSpec that it received."""

import contextlib
import hashlib
from pathlib import Path
from typing import NamedTuple

import msgspec
from kubefort.errors import InvalidInput, Refused
from kubefort.model.document import encode
from kubefort.model.hosts.spec import Artifact, NodeSpec, decode_stored
from kubefort.model.releases.artifact_rules import PACKAGE_VERSION, name_problem, problem
from kubefort.system import file_status, files, log, paths

from kubefort_agent.system.host_paths import HostPaths

_log = log.get("spec")


class _ReachedAnswer(NamedTuple):
    """The cached result of `SpecFile.was_reached`."""

    spec: NodeSpec
    was_reached: bool


class SpecFile:
    """spec.json, which is read at startup and replaced durably before a new spec is applied.

    An unreadable file (written by another agent version) is ignored, because the coordinator sends the spec again.
    """

    def __init__(self, path: Path) -> None:
        self._path = path
        self._reached_file = path.with_name("reached")  # has the digest of the last spec that the host matched
        self.spec: NodeSpec | None = None
        self._reached: _ReachedAnswer | None = None
        try:
            self.spec = decode_stored(path.read_bytes(), str(path))
        except FileNotFoundError:
            pass
        except InvalidInput as error:
            _log.error("cannot read the stored spec", error=str(error))

    @property
    def generation(self) -> int:
        return self.spec.generation if self.spec else 0

    def is_current(self, spec: NodeSpec) -> bool:
        """Return whether this is the stored spec, apart from its Service addresses, which have no generation."""
        return spec is self.spec or (self.spec is not None and _digest(spec) == _digest(self.spec))

    def was_reached(self, spec: NodeSpec) -> bool:
        """Return whether this host has ever been in sync with exactly this spec, even before an agent restart."""
        if self._reached is None or self._reached.spec is not spec:
            reached_digest = files.text_or_empty(self._reached_file, FileNotFoundError)
            self._reached = _ReachedAnswer(spec, was_reached=reached_digest == _digest(spec))
        return self._reached.was_reached

    def mark_reached(self, spec: NodeSpec) -> None:
        if not self.was_reached(spec):
            files.write(self._reached_file, _digest(spec), 0o600)
            self._reached = _ReachedAnswer(spec, was_reached=True)

    def forget_reached(self) -> None:
        if file_status.exists(self._reached_file):
            files.remove(self._reached_file)
        self._reached = None

    def accept(self, spec: NodeSpec, host_name: str, *, bare: bool = False) -> bool:
        """Store a spec and return whether it differs from the current one.

        Raises Refused if the spec is for another host, or has a lower term or generation than the current one. A `bare`
        host (one with no managed resources) accepts any term and generation, because it may be joining a new cluster.
        """
        if spec.node.name != host_name:
            raise Refused(f"received a spec for host {spec.node.name} (expected {host_name})")
        if self.spec is not None and spec.term < self.spec.term and not bare:
            raise Refused(
                f"the spec has term {spec.term}, but {host_name} follows a coordinator with term {self.spec.term}",
                "stop the superseded coordinator: run `systemctl disable --now kubefort-coordinator` on its host",
            )
        if spec.generation < self.generation and not bare:
            raise Refused(f"the spec has generation {spec.generation}, older than the current {self.generation}")
        _refuse_paths(spec)
        if spec == self.spec:
            return False
        files.write_twice(self._path, encode(spec), 0o600)
        self.spec = spec
        return True


def repair_records(host: HostPaths) -> list[Path]:
    """Restore each damaged record of the agent from its copy, and return the paths of the restored ones."""
    edit_records = [paths.EDITS / file.name for file in host.path(paths.EDITS).glob("*.json")]
    repaired: list[Path] = []
    for path in (paths.SPEC, paths.LEDGER, *edit_records):
        with contextlib.suppress(OSError):  # the agent must start on a full disk
            if files.repair_from_copy(host.path(path)):
                repaired.append(path)
    return repaired


def _refuse_paths(spec: NodeSpec) -> None:
    """Raise Refused unless every value that becomes part of a path or a unit is plain, regardless of the sender.

    A value such as "../x" would let a spec write outside of Kubefort's directories.
    """
    artifacts = _single_artifacts(spec)
    problems = [name_problem("version", version) for version in _versions(spec)]
    for key in (*spec.vip_keys, spec.service_key, *spec.other_service_keys):
        if key is not None:
            problems.append(name_problem("secret", key.secret))
    if spec.etcd is not None and spec.etcd.token:
        problems.append(name_problem("token", spec.etcd.token))
    # `problem` allows a directory in a name of the kind "file". Only the parts of a bundle may have one.
    problems += [name_problem("artifact", artifact.name) for artifact in artifacts]
    problems += [problem(artifact) for artifact in artifacts]
    for bundle_parts in spec.bundles.values():
        problems += [problem(part) for part in bundle_parts]

    for message in problems:
        if message:
            raise Refused(f"cannot accept the spec: {message}")
    if spec.containerd and not PACKAGE_VERSION.fullmatch(spec.containerd):
        raise Refused(f"cannot accept the spec: invalid package version {spec.containerd[:80]!a}")


def _versions(spec: NodeSpec) -> list[str]:
    """Return all versions of Kubernetes and of Kubefort that the spec names."""
    versions = [spec.cluster.kubernetes_version, *spec.bundles]
    if spec.upgrade is not None:
        versions.append(spec.upgrade.version)
    if spec.self_upgrade is not None:
        versions.append(spec.self_upgrade.version)
    return versions


def _single_artifacts(spec: NodeSpec) -> list[Artifact]:
    """Return all artifacts that the spec names, except the parts of the bundles that a coordinator replica copies."""
    artifacts = [*spec.artifacts, *spec.snapshots]
    if spec.upgrade is not None:
        artifacts += spec.upgrade.artifacts
    if spec.smoke_test is not None:
        artifacts += spec.smoke_test.artifacts
    if spec.self_upgrade is not None:
        artifacts += spec.self_upgrade.packages
        artifacts += spec.self_upgrade.rollback_packages
    artifacts += spec.restored_snapshots
    return artifacts


def _digest(spec: NodeSpec) -> str:
    """Return the SHA-256 of the spec without its Service addresses, which change within a generation."""
    stable_part = msgspec.structs.replace(spec, service_addresses=(), service_key=None, other_service_keys=())
    return hashlib.sha256(encode(stable_part)).hexdigest()
