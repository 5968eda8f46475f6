"""A container image from a bundle, in Docker's image store."""

from dataclasses import dataclass
from pathlib import Path

from kubefort.errors import KubefortError, TimedOut
from kubefort.model.hosts.spec import Artifact
from kubefort.system import files

from kubefort_agent.core.resources.base import Resource
from kubefort_agent.core.resources.undo import RemoveDockerImage, Undo
from kubefort_agent.system import Host
from kubefort_agent.system.fingerprint import fingerprint
from kubefort_agent.system.runtimes import docker


@dataclass(frozen=True)
class DockerImage(Resource):
    """An image that is loaded into Docker. The `record` file is completed after the image is synced to disk."""

    artifact: Artifact
    check_interval_s = 60.0
    late = True

    @property
    def key(self) -> str:
        return f"docker image {self.artifact.ref}"

    @property
    def record(self) -> Path:
        return docker.RECORDS / self.artifact.ref.replace("/", "_")

    async def diff(self, host: Host) -> tuple[str, ...]:
        changes = docker.images_change_token(host.root)
        token = None  # if changes cannot be detected, query Docker every time
        if changes is not None:
            token = (changes, self.artifact.sha256, fingerprint(host.path(self.record)))
        return await host.cached_check(self.key, token, lambda: self._check(host))

    async def _check(self, host: Host) -> tuple[str, ...]:
        if not await docker.has_image(self.artifact.ref):
            return (f"docker image {self.artifact.ref}: is missing",)
        loaded_digest = files.text_or_empty(host.path(self.record), FileNotFoundError)
        return () if loaded_digest == self.artifact.sha256 else (f"{self.key}: was not loaded from the bundle",)

    async def apply(self, host: Host) -> None:
        archive = await host.source.artifact(self.artifact)
        files.write(host.path(self.record), self.artifact.sha256 + docker.UNFINISHED, 0o644)
        await docker.load(archive, self.artifact.ref)
        files.write(host.path(self.record), self.artifact.sha256, 0o644)

    async def undo(self, host: Host) -> tuple[Undo, ...]:
        try:
            present = await docker.has_image(self.artifact.ref)
        except TimedOut:  # the image may well have been here before
            raise
        except KubefortError:  # Docker is not running yet
            present = False
        return () if present else (RemoveDockerImage(self.artifact.ref),)
