"""A program of a bundle."""

from __future__ import annotations

import asyncio
import contextlib
import os
import shutil
from dataclasses import dataclass
from pathlib import Path

from kubefort.model.spec import Artifact
from kubefort.system import files
from kubefort.system.files import sha256
from kubefort.system.paths import ARTIFACTS

from kubefort_agent.host import Host, processes
from kubefort_agent.host.digest import fingerprint
from kubefort_agent.resources.base import Resource
from kubefort_agent.resources.link import Link
from kubefort_agent.resources.undo import RestoreFile, Undo

DIRECTORY = Path("/opt/kubefort/bin")
LINKS = Path("/usr/local/bin")

TOOLS = ("crictl", "etcdctl", "etcdutl", "kubeadm", "kubectl")
"""Nothing on the host runs by itself with these: when one is damaged, the coordinator can be waited for. Of every other
program the artifact stays (60 MB for kubelet), so that it is mended while nobody answers."""

BOOTING_S = 60.0
"""So long after a boot a tool of the right size is not read (200 MB in all): the control plane needs the disk,
and the pods their routes, which come later in the same pass."""


@dataclass(frozen=True)
class Binary(Resource):
    """The program lies below FOLDER by version; `link` makes it the one that is found in PATH."""

    artifact: Artifact
    version: str
    late = True

    @property
    def key(self) -> str:
        return f"binary {self.artifact.name} {self.version}"

    @property
    def path(self) -> Path:
        return DIRECTORY / self.version / self.artifact.name

    @property
    def link(self) -> Link:
        return Link(LINKS / self.artifact.name, str(self.path))

    @property
    def watched(self) -> tuple[Path, ...]:
        return (self.path,)

    async def diff(self, host: Host) -> tuple[str, ...]:
        if self._can_wait(host):
            return ()
        mark = (fingerprint(host.path(self.path)), self.artifact.sha256)
        return await host.cached_check(self.key, mark, lambda: self._look(host.path(self.path)))

    def _can_wait(self, host: Host) -> bool:
        with contextlib.suppress(OSError):
            if self.artifact.name in TOOLS and self.key not in host.check_cache:
                booting = processes.age(1, host.root) < BOOTING_S
                return booting and host.path(self.path).stat().st_size == self.artifact.size
        return False

    async def _look(self, place: Path) -> tuple[str, ...]:
        if not place.exists():
            return (f"{self.path}: is missing",)
        found = await asyncio.to_thread(sha256, place)
        if found != self.artifact.sha256:
            return (f"{self.path}: sha256 is {found}, wanted {self.artifact.sha256}",)
        return () if os.access(place, os.X_OK) else (f"{self.path}: cannot be executed",)

    async def apply(self, host: Host) -> None:
        source = await host.source.artifact(self.artifact)
        await asyncio.to_thread(_install, source, host.path(self.path))
        if self.artifact.name in TOOLS:
            host.source.forget(self.artifact)

    async def undo(self, host: Host) -> tuple[Undo, ...]:
        return RestoreFile(str(self.path)), RestoreFile(str(ARTIFACTS / self.artifact.sha256))


def _install(source: Path, place: Path) -> None:
    """A durable copy, never in whole in memory; the running program keeps its old file."""
    files.make_directory(place.parent)
    temporary = place.with_name(f".{place.name}.tmp")
    try:
        with source.open("rb") as reader, temporary.open("wb") as writer:
            shutil.copyfileobj(reader, writer, 1 << 20)
            os.fchmod(writer.fileno(), 0o755)
            writer.flush()
            os.fsync(writer.fileno())
        os.replace(temporary, place)
    except BaseException:  # a disk that is full does not get better by half a program
        temporary.unlink(missing_ok=True)
        raise
    files.sync_directory(place.parent)
