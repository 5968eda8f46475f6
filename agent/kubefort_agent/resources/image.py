"""A container image of a bundle."""

from __future__ import annotations

import time
from dataclasses import dataclass

from kubefort.model.spec import Artifact
from kubefort.system.paths import ARTIFACTS
from kubefort.system.process import CommandFailed

from kubefort_agent.host import Host
from kubefort_agent.host.containerd import full_reference
from kubefort_agent.resources.base import Resource
from kubefort_agent.resources.undo import RemoveImage, Undo


@dataclass(frozen=True)
class Image(Resource):
    """The image is in containerd and pinned; the archive is fetched only where it is not."""

    artifact: Artifact
    check_interval_s = 20.0
    late = True

    @property
    def key(self) -> str:
        return f"image {self.artifact.ref}"

    async def diff(self, host: Host) -> tuple[str, ...]:
        """Asks containerd when its records were written to, once a minute where they are elsewhere, and every ten
        minutes anyway: that costs a process.

        Not at every pass: while pods start the records are written to all the time.
        """
        trace = host.containerd.change_token(host.root)
        mark = (trace, time.monotonic() // (600 if trace else 60))
        return await host.cached_check(self.key, mark, lambda: self._look(host))

    async def _look(self, host: Host) -> tuple[str, ...]:
        kept = (await host.containerd.images()).get(full_reference(self.artifact.ref))
        if kept is None:
            return (f"image {self.artifact.ref}: is missing",)
        wrong = ""
        if await host.containerd.damaged(self.artifact.ref, host.root):
            wrong = "its content on disk is damaged"
        elif not kept:
            wrong = "its import was cut off, or it is not pinned against garbage collection"
        if wrong:
            host.containerd.mark_interrupted(self.artifact.ref)
        return (f"image {self.artifact.ref}: {wrong}",) if wrong else ()

    async def apply(self, host: Host) -> None:
        await host.containerd.load(await host.source.artifact(self.artifact), self.artifact.ref)

    async def undo(self, host: Host) -> tuple[Undo, ...]:
        try:
            present = full_reference(self.artifact.ref) in await host.containerd.images()
        except CommandFailed:  # containerd does not run yet
            present = False
        archive = str(ARTIFACTS / self.artifact.sha256)
        return () if present else (RemoveImage(self.artifact.ref, archive),)
