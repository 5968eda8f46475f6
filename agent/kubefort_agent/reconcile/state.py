"""The reconciler's state on disk: the last NodeSpec that it received."""

from __future__ import annotations

import hashlib
import re
from pathlib import Path

from kubefort.errors import InvalidInput, Refused
from kubefort.model.document import decode, encode
from kubefort.model.spec import NodeSpec
from kubefort.system import files, log

_log = log.get("spec")

_NAME = re.compile(r"[A-Za-z0-9][A-Za-z0-9._+-]*")
_DIGEST = re.compile(r"[0-9a-f]{64}")


class SpecFile:
    """spec.json, which is read at startup and replaced durably before a new spec is applied.

    An unreadable file (written by another agent version) is ignored, because the coordinator sends the spec again.
    """

    def __init__(self, path: Path) -> None:
        self._path, self._mark = path, path.with_name("reached")
        self.spec: NodeSpec | None = None
        self._reached: tuple[NodeSpec, bool] | None = None
        try:
            self.spec = decode(path.read_bytes(), NodeSpec, str(path))
        except FileNotFoundError:
            pass
        except InvalidInput as error:
            _log.error("cannot read the stored spec", error=str(error))

    @property
    def generation(self) -> int:
        return self.spec.generation if self.spec else 0

    def was_reached(self, spec: NodeSpec) -> bool:
        """Return whether this host has ever been in sync with exactly this spec, even before an agent restart."""
        if self._reached is None or self._reached[0] is not spec:
            try:
                found = self._mark.read_text()
            except FileNotFoundError:
                found = ""
            self._reached = (spec, found == _digest(spec))
        return self._reached[1]

    def mark_reached(self, spec: NodeSpec) -> None:
        if not self.was_reached(spec):
            files.write(self._mark, _digest(spec), 0o600)
            self._reached = (spec, True)

    def forget_reached(self) -> None:
        if self._mark.exists():
            files.remove(self._mark)
        self._reached = None

    def accept(self, spec: NodeSpec, own_name: str, *, bare: bool = False) -> bool:
        """Store a spec and return whether it differs from the current one.

        Raises Refused if the spec is for another host, or has a lower term or generation than the current one. A `bare`
        host (one with no managed resources) accepts any term and generation, because it may be joining a new cluster.
        """
        if spec.node.name != own_name:
            raise Refused(f"received a spec for host {spec.node.name} (expected {own_name})")
        if self.spec is not None and spec.term < self.spec.term and not bare:
            raise Refused(
                f"the spec has term {spec.term}, but {own_name} follows a coordinator with term {self.spec.term}",
                "stop the superseded coordinator: run `systemctl disable --now kubefort-coordinator` on its host",
            )
        if spec.generation < self.generation and not bare:
            raise Refused(f"the spec has generation {spec.generation}, older than the current {self.generation}")
        _refuse_paths(spec)
        if spec == self.spec:
            return False
        files.write(self._path, encode(spec), 0o600)
        self.spec = spec
        return True


def _refuse_paths(spec: NodeSpec) -> None:
    """Raise Refused unless every value that becomes part of a path is a plain name, regardless of the sender."""
    artifacts = (*spec.artifacts, *(spec.upgrade.artifacts if spec.upgrade else ()), *spec.snapshots)
    parts = [part for bundle in spec.bundles.values() for part in bundle]
    names = [
        *(("version", version) for version in spec.bundles),
        *(("file", name) for part in parts for name in part.name.split("/")),
        ("version", spec.cluster.kubernetes_version),
        *([("version", spec.upgrade.version)] if spec.upgrade else []),
        *(("artifact", artifact.name) for artifact in artifacts),
        *(("secret", key.secret) for key in spec.vip_keys),
        *([("token", spec.etcd.token)] if spec.etcd and spec.etcd.token else []),
    ]
    for what, name in names:
        if not _NAME.fullmatch(name):
            raise Refused(f"invalid {what} {name!r} in the spec (expected a plain file name)")
    for artifact in (*artifacts, *parts):
        if not _DIGEST.fullmatch(artifact.sha256):
            raise Refused(f"artifact {artifact.name} in the spec has digest {artifact.sha256!r} (expected a SHA-256)")


def _digest(spec: NodeSpec) -> str:
    return hashlib.sha256(encode(spec)).hexdigest()
