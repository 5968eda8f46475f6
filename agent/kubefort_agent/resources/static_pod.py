"""A static pod: a manifest that kubelet picks up from its folder."""

from __future__ import annotations

import hashlib
from dataclasses import dataclass
from pathlib import Path
from typing import ClassVar

from kubefort import files
from kubefort.paths import MANIFESTS

from kubefort_agent.host import Host
from kubefort_agent.resources.base import Resource
from kubefort_agent.resources.file import difference
from kubefort_agent.resources.starts import digest_of, record_start, started_with
from kubefort_agent.resources.undo import StopStaticPod, Undo


@dataclass(frozen=True)
class StaticPod(Resource):
    """STAMP in the manifest stands for the digest of the files of `read_at_start`: another text makes another pod.

    ports  what the pod listens on: taken away means that they are free again
    data   and that no process of its name has this argument any more
    """

    name: str
    manifest: bytes
    read_at_start: tuple[Path, ...] = ()
    ports: tuple[int, ...] = ()
    data: str = ""
    replaces: tuple[str, ...] = ()

    STAMP: ClassVar[str] = "sha256-of-what-is-read-at-start"

    @property
    def key(self) -> str:
        return f"static-pod {self.name}"

    @property
    def path(self) -> Path:
        return MANIFESTS / f"{self.name}.yaml"

    @property
    def watched(self) -> tuple[Path, ...]:
        return (self.path,)

    async def diff(self, host: Host) -> tuple[str, ...]:
        return difference(host.path(self.path), self.path, self._stamped(host), 0o600)

    async def apply(self, host: Host) -> None:
        """A pod that we replace has ended before, so that whatever answers at its ports afterwards is the new one:
        kubelet tells the API of that up to a minute later. A manifest that is only put back waits for nothing."""
        manifest = self._stamped(host)
        digest = hashlib.sha256(manifest).hexdigest()
        if started_with(host, self.path.name) != digest:
            await self.stop(host)
            record_start(host, self.path.name, digest)
        files.write(host.path(self.path), manifest, 0o600)

    async def stop(self, host: Host) -> None:
        if host.path(self.path).exists():
            await StopStaticPod(self.name, self.ports, self.data).run(host)

    def _stamped(self, host: Host) -> bytes:
        if not self.read_at_start:
            return self.manifest
        return self.manifest.replace(self.STAMP.encode(), digest_of(host, self.read_at_start).encode())

    async def undo(self, host: Host) -> tuple[Undo, ...]:
        return (StopStaticPod(self.name, self.ports, self.data),)
