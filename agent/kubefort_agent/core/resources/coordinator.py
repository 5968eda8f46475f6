"""The resources of a coordinator replica: its systemd unit and the bundles."""

import asyncio
from dataclasses import dataclass
from pathlib import Path

from kubefort.model.hosts.spec import Artifact
from kubefort.model.releases.bundle import SIGNATURE
from kubefort.system import file_status, files
from kubefort.system.paths import COORDINATOR, REPLICA

from kubefort_agent.core.resources.base import Resource
from kubefort_agent.core.resources.secret import REPLACED
from kubefort_agent.core.resources.starts import digest_of
from kubefort_agent.core.resources.undo import RemoveCoordinator, Undo
from kubefort_agent.core.resources.unit import Unit
from kubefort_agent.system import Host


def keep_replica(host: Host, term: int) -> Path | None:
    """Back up the replica's database and keys to REPLACED. Return the new directory, or None if there is no replica.

    A coordinator that starts a new term overwrites them with its own, which may be older, for example from a backup.
    """
    source = host.path(COORDINATOR)
    target = REPLACED / f"coordinator-{term}"
    if not file_status.exists(host.path(REPLICA)):
        return None
    files.make_directory(host.path(target), 0o700)
    # SQLite's WAL is copied after the database, so that it has every page of a checkpoint that runs meanwhile.
    for pattern in (REPLICA.name, f"{REPLICA.name}-wal", "pki/**/*", "secrets/**/*", "s3-credentials"):
        for path in source.glob(pattern):
            if file_status.is_file(path):
                files.write(host.path(target) / path.relative_to(source), path.read_bytes(), 0o600)
    return target


@dataclass(frozen=True)
class CoordinatorUnit(Unit):
    """The coordinator's unit. On undo, it keeps running only on the host that has the coordinator's database."""

    async def undo(self, host: Host) -> tuple[Undo, ...]:
        return (RemoveCoordinator(self.name),)


@dataclass(frozen=True)
class BundleCopy(Resource):
    """A bundle in the coordinator's directory. It is complete once the last of `parts`, the manifest, exists.

    The signature, if any, is the part before it, and can change while the manifest stays the same.
    """

    version: str
    parts: tuple[Artifact, ...]
    check_interval_s = 60.0

    @property
    def key(self) -> str:
        return f"bundle {self.version}"

    @property
    def directory(self) -> Path:
        return COORDINATOR / "bundles" / self.version

    async def diff(self, host: Host) -> tuple[str, ...]:
        is_signed = any(part.name == SIGNATURE for part in self.parts)
        # Hash only the manifest, and the signature if there is one.
        checked_parts = self.parts[-2:] if is_signed else self.parts[-1:]
        for part in checked_parts:
            if digest_of(host, [self.directory / part.name]) != part.sha256:
                return (f"{self.directory}: is missing or differs from the leader's bundle",)
        return ()

    async def apply(self, host: Host) -> None:
        """Fetch all parts before changing anything: on the leader, this directory may hold a newer bundle."""
        fetched = [await host.source.artifact(part) for part in self.parts]
        directory = host.path(self.directory)
        files.make_directory(host.path(COORDINATOR), 0o700)
        manifest = self.parts[-1]
        files.remove(directory / manifest.name)  # the bundle counts as incomplete until the manifest is back
        for part, source in zip(self.parts, fetched, strict=True):
            await asyncio.to_thread(files.link_or_copy, source, directory / part.name)
