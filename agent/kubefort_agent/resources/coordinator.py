"""What one of several coordinators needs of its host: its service, and the bundles."""

from __future__ import annotations

import asyncio
from dataclasses import dataclass
from pathlib import Path

from kubefort.model.spec import Artifact
from kubefort.system import files
from kubefort.system.paths import COORDINATOR

from kubefort_agent.host import Host
from kubefort_agent.resources.base import Resource
from kubefort_agent.resources.starts import digest_of
from kubefort_agent.resources.undo import RemoveCoordinator, Undo
from kubefort_agent.resources.unit import Unit


@dataclass(frozen=True)
class CoordinatorUnit(Unit):
    """When it is not wanted any more, it goes on where the record was left, wherever it ran before."""

    async def undo(self, host: Host) -> tuple[Undo, ...]:
        return (RemoveCoordinator(self.name),)


@dataclass(frozen=True)
class BundleCopy(Resource):
    """A bundle in the coordinator's folder. It counts once the last of `parts` is there, its manifest."""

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
        manifest = self.parts[-1]
        same = digest_of(host, [self.directory / manifest.name]) == manifest.sha256
        return () if same else (f"{self.directory}: is missing, or not the leading coordinator's",)

    async def apply(self, host: Host) -> None:
        """Nothing is touched before all is fetched: where this is the leader's own folder, it may be the newer one."""
        fetched = [await host.source.artifact(each) for each in self.parts]
        directory = host.path(self.directory)
        files.make_directory(host.path(COORDINATOR), 0o700)
        files.remove(directory / self.parts[-1].name)
        for part, source in zip(self.parts, fetched, strict=True):
            await asyncio.to_thread(files.link_or_copy, source, directory / part.name)
