"""A container image from a bundle, in containerd."""

from __future__ import annotations

import time
from dataclasses import dataclass, field

from kubefort.errors import KubefortError
from kubefort.model.hosts.reasons import IMPORT_FAILED
from kubefort.model.hosts.spec import Artifact
from kubefort.system.paths import ARTIFACTS
from kubefort.system.process import CommandFailed

from kubefort_agent.core.resources.base import Resource, ResourceError
from kubefort_agent.core.resources.starts import RECORDS, record_start, started_with
from kubefort_agent.core.resources.undo import RemoveImage, Undo
from kubefort_agent.core.resources.undo_files import RestoreFile
from kubefort_agent.system import Host
from kubefort_agent.system.runtimes.containerd import full_reference


@dataclass(frozen=True)
class Image(Resource):
    """An image that is imported into containerd and pinned. The archive is fetched only if an import is needed.

    Attributes:
        staged: The image is for an upgrade. It is imported again if the operator replaces a faulty bundle.
    """

    artifact: Artifact
    staged: bool = field(default=False, compare=False)
    check_interval_s = 20.0
    late = True

    @property
    def key(self) -> str:
        return f"image {self.artifact.ref}"

    @property
    def _record(self) -> str:
        return f"image-{self.artifact.ref.replace('/', '_')}"

    async def diff(self, host: Host) -> tuple[str, ...]:
        """Query containerd, which costs a process, only after its database changes and every ten minutes.

        If the database is not at the default path, query once a minute. `check_interval_s` limits the rate, because the
        database changes constantly while pods start.
        """
        if self.staged and started_with(host, self._record) not in ("", self.artifact.sha256):
            return (f"image {self.artifact.ref}: was imported from another archive",)
        changes = host.containerd.change_token(host.root)
        token = (changes, time.monotonic() // (600 if changes else 60))
        return await host.cached_check(self.key, token, lambda: self._check(host))

    async def _check(self, host: Host) -> tuple[str, ...]:
        pinned = (await host.containerd.images()).get(full_reference(self.artifact.ref))
        if pinned is None:
            return (f"image {self.artifact.ref}: is missing",)
        problem = ""
        if pinned and await host.containerd.damaged(self.artifact.ref, host.root):
            problem = "its content on disk is corrupt"
        elif not pinned:
            problem = "its import was interrupted, or it is not pinned against garbage collection"
        if problem:
            host.containerd.mark_interrupted(self.artifact.ref)
        return (f"image {self.artifact.ref}: {problem}",) if problem else ()

    async def apply(self, host: Host) -> None:
        archive = await host.source.artifact(self.artifact)
        try:
            await host.containerd.load(archive, self.artifact.ref)
        except KubefortError as error:
            if self.staged:
                raise ResourceError(IMPORT_FAILED, error.message) from error
            raise
        if self.staged:
            record_start(host, self._record, self.artifact.sha256)

    async def undo(self, host: Host) -> tuple[Undo, ...]:
        try:
            present = full_reference(self.artifact.ref) in await host.containerd.images()
        except CommandFailed as error:
            if error.code is None:  # after a timeout, the image may well have been here before
                raise
            present = False  # containerd is not running yet
        archive = str(ARTIFACTS / self.artifact.sha256)
        record = (RestoreFile(str(RECORDS / self._record)),) if self.staged else ()
        return record if present else (RemoveImage(self.artifact.ref, archive), *record)
