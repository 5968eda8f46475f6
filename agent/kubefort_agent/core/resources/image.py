"""A container image from a bundle, in containerd."""

import time
from dataclasses import dataclass, field

from kubefort.errors import KubefortError
from kubefort.model.hosts.reasons import IMPORT_FAILED
from kubefort.model.hosts.spec import Artifact
from kubefort.system.paths import ARTIFACTS
from kubefort.system.process import CommandFailed

from kubefort_agent.core.resources.base import Resource, ResourceError
from kubefort_agent.core.resources.starts import RECORDS, read_record, write_record
from kubefort_agent.core.resources.undo import RemoveImage, Undo, UnpinImage
from kubefort_agent.core.resources.undo_files import RestoreFile
from kubefort_agent.system import Host
from kubefort_agent.system.runtimes.containerd import full_reference

_RECHECK_INTERVAL_S = 600
_POLL_INTERVAL_S = 60


@dataclass(frozen=True)
class Image(Resource):
    """An image that is imported into containerd and pinned. The archive is fetched only if an import is needed.

    Attributes:
        staged: The image is for an upgrade. It is imported again if the operator replaces a faulty bundle.
    """

    artifact: Artifact
    staged: bool = field(default=False, compare=False)
    check_interval_s = 45.0
    late = True

    @property
    def key(self) -> str:
        return f"image {self.artifact.ref}"

    @property
    def _record(self) -> str:
        """The name of the record that holds the SHA-256 of the archive from which a staged image was imported."""
        return f"image-{self.artifact.ref.replace('/', '_')}"

    async def diff(self, host: Host) -> tuple[str, ...]:
        """Query containerd, which costs a process, only after its database changes and every ten minutes.

        If the database is not at the default path, query once a minute. `check_interval_s` limits the rate, because the
        database changes constantly while pods start.
        """
        if self.staged:
            imported_digest = read_record(host, self._record)
            if imported_digest is not None and imported_digest != self.artifact.sha256:
                return (f"image {self.artifact.ref}: was imported from another archive",)
        database_token = host.containerd.change_token(host.root)
        interval_s = _RECHECK_INTERVAL_S if database_token else _POLL_INTERVAL_S
        interval_number = time.monotonic() // interval_s
        token = (database_token, interval_number)  # the cached result is used until either changes
        return await host.cached_check(self.key, token, lambda: self._check(host))

    async def _check(self, host: Host) -> tuple[str, ...]:
        """Return how the image differs. Mark an unusable image, so that it is removed before the next import."""
        is_pinned_by_reference = await host.containerd.images()
        reference = full_reference(self.artifact.ref)
        if reference not in is_pinned_by_reference:
            return (f"image {self.artifact.ref}: is missing",)
        if not is_pinned_by_reference[reference]:
            problem = "its import was interrupted, or it is not pinned against garbage collection"
        elif await host.containerd.damaged(self.artifact.ref, host.root):
            problem = "its content on disk is corrupt"
        else:
            return ()
        host.containerd.mark_interrupted(self.artifact.ref)
        return (f"image {self.artifact.ref}: {problem}",)

    async def apply(self, host: Host) -> None:
        archive = await host.source.artifact(self.artifact)
        try:
            await host.containerd.load(archive, self.artifact.ref)
        except KubefortError as error:
            if self.staged:
                raise ResourceError(IMPORT_FAILED, error.message) from error
            raise
        if self.staged:
            write_record(host, self._record, self.artifact.sha256)

    async def undo(self, host: Host) -> tuple[Undo, ...]:
        try:
            present = full_reference(self.artifact.ref) in await host.containerd.images()
        except CommandFailed as error:
            if error.code is None:  # after a timeout, the image may well have been here before
                raise
            present = False  # containerd is not running yet
        steps: list[Undo] = []
        if not present:
            steps.append(RemoveImage(self.artifact.ref, archive=str(ARTIFACTS / self.artifact.sha256)))
        elif not await host.containerd.is_pinned(self.artifact.ref):
            # The image is not Kubefort's to remove, but with the pin nothing else could ever remove it.
            steps.append(UnpinImage(self.artifact.ref))
        if self.staged:
            steps.append(RestoreFile(str(RECORDS / self._record)))
        return tuple(steps)
