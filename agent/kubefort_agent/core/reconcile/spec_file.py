"""The reconciler's state on disk: the last NodeSpec that it received."""

from __future__ import annotations

import contextlib
import hashlib
from pathlib import Path

import msgspec
from kubefort.errors import InvalidInput, Refused
from kubefort.model.document import decode, encode
from kubefort.model.hosts.spec import NodeSpec
from kubefort.model.releases.artifact_rules import PACKAGE_VERSION, name_problem, problem
from kubefort.system import files, log, paths

from kubefort_agent.system.host_paths import HostPaths

_log = log.get("spec")


class SpecFile:
    """spec.json, which is read at startup and replaced durably before a new spec is applied.

    An unreadable file (written by another agent version) is ignored, because the coordinator sends the spec again.
    """

    def __init__(self, path: Path) -> None:
        self._path = path
        self._mark = path.with_name("reached")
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

    def is_current(self, spec: NodeSpec) -> bool:
        """Return whether this is the stored spec, apart from its Service addresses, which have no generation."""
        return spec is self.spec or (self.spec is not None and _digest(spec) == _digest(self.spec))

    def was_reached(self, spec: NodeSpec) -> bool:
        """Return whether this host has ever been in sync with exactly this spec, even before an agent restart."""
        if self._reached is None or self._reached[0] is not spec:
            found = files.text_or_empty(self._mark, FileNotFoundError)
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
        files.write_twice(self._path, encode(spec), 0o600)
        self.spec = spec
        return True


def repair_records(host: HostPaths) -> list[Path]:
    """Restore the damaged ones of the agent's records that have a copy, and return their paths."""
    edits = (paths.EDITS / each.name for each in host.path(paths.EDITS).glob("*.json"))
    repaired = []
    for path in (paths.SPEC, paths.LEDGER, *edits):
        with contextlib.suppress(OSError):  # the agent must start on a full disk
            repaired += [path] if files.repair_from_copy(host.path(path)) else []
    return repaired


def _refuse_paths(spec: NodeSpec) -> None:
    """Raise Refused unless every value that becomes part of a path or a unit is plain, regardless of the sender."""
    names = [
        *(("version", version) for version in (spec.cluster.kubernetes_version, *spec.bundles)),
        *(("version", each.version) for each in (spec.upgrade, spec.self_upgrade) if each),
        *(("secret", key.secret) for key in (*spec.vip_keys, spec.service_key, *spec.other_service_keys) if key),
        *([("token", spec.etcd.token)] if spec.etcd and spec.etcd.token else []),
    ]
    artifacts = [
        *spec.artifacts,
        *spec.snapshots,
        *(artifact for each in (spec.upgrade, spec.smoke_test) if each for artifact in each.artifacts),
        *((*spec.self_upgrade.packages, *spec.self_upgrade.rollback_packages) if spec.self_upgrade else ()),
        *spec.restored_snapshots,
    ]
    names += [("artifact", artifact.name) for artifact in artifacts]  # whatever their kind, these have no directory
    parts = [part for bundle in spec.bundles.values() for part in bundle]
    problems = (*(name_problem(what, name) for what, name in names), *map(problem, (*artifacts, *parts)))
    if found := next(filter(None, problems), ""):
        raise Refused(f"cannot accept the spec: {found}")
    if spec.containerd and not PACKAGE_VERSION.fullmatch(spec.containerd):
        raise Refused(f"cannot accept the spec: invalid package version {spec.containerd[:80]!a}")


def _digest(spec: NodeSpec) -> str:
    lasting = msgspec.structs.replace(spec, service_addresses=(), service_key=None, other_service_keys=())
    return hashlib.sha256(encode(lasting)).hexdigest()
