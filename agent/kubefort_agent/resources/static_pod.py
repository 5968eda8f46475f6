"""A static pod: a manifest that kubelet picks up from its folder."""

from __future__ import annotations

import hashlib
from dataclasses import dataclass
from pathlib import Path
from typing import ClassVar

from kubefort.model import reasons
from kubefort.system import files
from kubefort.system.paths import MANIFESTS

from kubefort_agent.host import Host
from kubefort_agent.resources.base import Resource
from kubefort_agent.resources.file import difference, text_difference
from kubefort_agent.resources.kubeadm_pod import essence
from kubefort_agent.resources.starts import digest_of, record_start, started_with
from kubefort_agent.resources.undo import StopStaticPod, Undo


@dataclass(frozen=True)
class StaticPod(Resource):
    """STAMP in the manifest stands for the digest of the files of `read_at_start`: another text makes another pod.

    ports  what the pod listens on: taken away means that they are free again
    data   and that no process of its name has this argument any more
    adopts a manifest of kubeadm's that says the same stays, and its pod runs on, until either of the two changes
    """

    name: str
    manifest: bytes
    read_at_start: tuple[Path, ...] = ()
    ports: tuple[int, ...] = ()
    data: str = ""
    replaces: tuple[str, ...] = ()
    adopts: bool = False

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
        manifest = self._stamped(host)
        if theirs := self._theirs(host):
            if essence(theirs) == essence(manifest):
                return (f"{self.path}: matches, and will be kept as it is",)
            summary = f"{self.path}: is not as Kubefort would write it, and will be restarted"
            return (summary, *text_difference(self.path, essence(theirs), essence(manifest)))
        if self.adopts and started_with(host, self.path.name) == self._both(host):
            return ()
        return difference(host.path(self.path), self.path, manifest, 0o600)

    def diff_reason(self, host: Host) -> str:
        theirs = self._theirs(host)
        restarts = theirs and essence(theirs) != essence(self._stamped(host))
        return reasons.POD_WILL_RESTART if restarts else reasons.OUT_OF_SYNC

    def _theirs(self, host: Host) -> bytes:
        """The manifest that was there before us, until it is kept or replaced."""
        place = host.path(self.path)
        return place.read_bytes() if self.adopts and place.exists() and not started_with(host, place.name) else b""

    def _both(self, host: Host) -> str:
        return f"{hashlib.sha256(self._stamped(host)).hexdigest()} {digest_of(host, [self.path])}"

    async def apply(self, host: Host) -> None:
        """A pod that we replace has ended before, so that whatever answers at its ports afterwards is the new one:
        kubelet tells the API of that up to a minute later. A manifest that is only put back waits for nothing."""
        manifest = self._stamped(host)
        if (theirs := self._theirs(host)) and essence(theirs) == essence(manifest):
            record_start(host, self.path.name, self._both(host))
            return
        digest = hashlib.sha256(manifest).hexdigest()
        if started_with(host, self.path.name) != digest:
            await self.stop(host)
            record_start(host, self.path.name, digest)
        files.write(host.path(self.path), manifest, 0o600)

    async def stop(self, host: Host) -> None:
        """The note of its start goes last: a stop that failed, or was cut off, is taken up again."""
        if host.path(self.path).exists() or started_with(host, self.path.name):
            await StopStaticPod(self.name, self.ports, self.data).run(host)

    def _stamped(self, host: Host) -> bytes:
        if not self.read_at_start:
            return self.manifest
        return self.manifest.replace(self.STAMP.encode(), digest_of(host, self.read_at_start).encode())

    async def undo(self, host: Host) -> tuple[Undo, ...]:
        return (StopStaticPod(self.name, self.ports, self.data),)
