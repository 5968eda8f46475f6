"""The resources that only a runtime from the bundle needs: containerd's unit and data, and the CNI plugins."""

import asyncio
import os
from dataclasses import dataclass
from pathlib import Path

from kubefort.model.hosts.spec import Artifact
from kubefort.system import file_status, files
from kubefort.system.paths import ARTIFACTS

from kubefort_agent.core.resources import containerd_data
from kubefort_agent.core.resources.base import Resource
from kubefort_agent.core.resources.binary import install
from kubefort_agent.core.resources.file import restore_step
from kubefort_agent.core.resources.undo import RemoveCniPlugin, RemoveContainerdData, RemoveContainerdUnit, Undo
from kubefort_agent.core.resources.undo_files import RestoreFile, RestoreLink
from kubefort_agent.core.resources.unit import Unit
from kubefort_agent.system import Host
from kubefort_agent.system.fingerprint import fingerprint
from kubefort_agent.system.runtimes.installations import CNI_DIRECTORY, CNI_RECORDS


@dataclass(frozen=True)
class ContainerdData(Resource):
    """containerd's directories. containerd creates them; this resource records which of them a reset may remove."""

    key = "containerd data"
    check_interval_s = 3600.0

    async def diff(self, host: Host) -> tuple[str, ...]:
        return ()

    async def apply(self, host: Host) -> None:
        """Do nothing."""

    async def undo(self, host: Host) -> tuple[Undo, ...]:
        return (RemoveContainerdData(containerd_data.unused(host), containerd_data.absent(host)),)


@dataclass(frozen=True)
class ContainerdUnit(Unit):
    """The unit of the bundle's containerd.

    It has the same name as the unit of a distribution's package, and overrides that unit. A host therefore never runs
    two containerd daemons, and Docker uses this one.
    """

    @property
    def key(self) -> str:
        return f"bundled unit {self.name}"

    async def undo(self, host: Host) -> tuple[Undo, ...]:
        state = await host.systemd.show(self.name)
        unit_file = host.path(self.path)
        original: RestoreFile | RestoreLink
        if file_status.is_symlink(unit_file):
            original = RestoreLink(str(self.path), os.readlink(unit_file))
        else:
            original = restore_step(host, self.path)
        # If the host gets a containerd package later, its unit stays enabled and running, as its installation intended.
        leave_enabled = state.enabled or not state.exists
        leave_running = state.running or not state.exists
        return (RemoveContainerdUnit(original, enabled=leave_enabled, running=leave_running),)


@dataclass(frozen=True)
class CniPlugin(Resource):
    """A plugin in /opt/cni/bin. A file that the agent did not write is never replaced or removed.

    The plugin is a copy and not a link: network add-ons update plugins from containers that mount only this directory.
    """

    artifact: Artifact

    @property
    def key(self) -> str:
        return f"cni plugin {self.artifact.name}"

    @property
    def path(self) -> Path:
        return CNI_DIRECTORY / self.artifact.name

    @property
    def record(self) -> Path:
        return CNI_RECORDS / self.artifact.name

    @property
    def watched(self) -> tuple[Path, ...]:
        return (self.path,)

    async def diff(self, host: Host) -> tuple[str, ...]:
        token = (fingerprint(host.path(self.path)), self.artifact.sha256)
        return await host.cached_check(self.key, token, lambda: self._check(host))

    async def _check(self, host: Host) -> tuple[str, ...]:
        """Return how the plugin differs. A file that the agent did not write always counts as in sync."""
        plugin = host.path(self.path)
        if not file_status.is_taken(plugin):
            return (f"{self.path}: is missing",)
        written_digests = self._written_digests(host)
        if not written_digests or file_status.is_symlink(plugin):
            return ()
        digest = await asyncio.to_thread(files.sha256, plugin)
        if digest not in written_digests:
            return ()
        if digest != self.artifact.sha256:
            return (f"{self.path}: is from another bundle, expected version {self.artifact.version}",)
        if not os.access(plugin, os.X_OK):
            return (f"{self.path}: is not executable",)
        return ()

    async def apply(self, host: Host) -> None:
        source = await host.source.artifact(self.artifact)
        if await self._check(host):  # an add-on may have written the file during the download
            digests = {*self._written_digests(host), self.artifact.sha256}
            files.write(host.path(self.record), "\n".join(sorted(digests)))
            await asyncio.to_thread(install, source, host.path(self.path))

    def _written_digests(self, host: Host) -> list[str]:
        """Return the SHA-256 of each version of the plugin that the agent has written."""
        record = host.path(self.record)
        return record.read_text().split() if file_status.exists(record) else []

    async def undo(self, host: Host) -> tuple[Undo, ...]:
        missing_directories = tuple(
            str(parent) for parent in self.path.parents if not file_status.exists(host.path(parent))
        )
        return (
            RemoveCniPlugin(str(self.path), str(self.record)),
            RestoreFile(str(self.record), created=(str(CNI_RECORDS), *missing_directories)),
        )


@dataclass(frozen=True)
class CachedArtifact(Resource):
    """An artifact in the host's cache, so that an upgrade or a rollback does not need the coordinator to install it."""

    artifact: Artifact

    @property
    def key(self) -> str:
        return f"download {self.artifact.name} {self.artifact.sha256[:12]}"

    async def diff(self, host: Host) -> tuple[str, ...]:
        return () if file_status.exists(host.path(ARTIFACTS / self.artifact.sha256)) else (f"{self.key}: is missing",)

    async def apply(self, host: Host) -> None:
        await host.source.artifact(self.artifact)
