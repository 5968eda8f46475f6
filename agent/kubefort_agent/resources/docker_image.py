"""A container image of a bundle in Docker's store."""

from __future__ import annotations

from dataclasses import dataclass
from pathlib import Path

from kubefort.errors import KubefortError
from kubefort.model.spec import Artifact
from kubefort.system import files

from kubefort_agent.host import Host, docker
from kubefort_agent.host.digest import fingerprint
from kubefort_agent.resources.base import Resource
from kubefort_agent.resources.undo import DOCKER_RECORDS, RemoveDockerImage, Undo


@dataclass(frozen=True)
class DockerImage(Resource):
    """The image is in Docker, and all of it reached the disk: a record of ours says so, written after that."""

    artifact: Artifact
    check_interval_s = 60.0
    late = True

    @property
    def key(self) -> str:
        return f"docker image {self.artifact.ref}"

    @property
    def record(self) -> Path:
        return DOCKER_RECORDS / self.artifact.ref.replace("/", "_")

    async def diff(self, host: Host) -> tuple[str, ...]:
        trace = docker.images_change_token(host.root)
        mark = trace and (trace, self.artifact.sha256, fingerprint(host.path(self.record)))
        return await host.cached_check(self.key, mark, lambda: self._look(host))

    async def _look(self, host: Host) -> tuple[str, ...]:
        if not await docker.has_image(self.artifact.ref):
            return (f"docker image {self.artifact.ref}: is missing",)
        try:
            loaded = host.path(self.record).read_text()
        except FileNotFoundError:
            loaded = ""
        return () if loaded == self.artifact.sha256 else (f"docker image {self.artifact.ref}: is not the bundle's",)

    async def apply(self, host: Host) -> None:
        await docker.load(await host.source.artifact(self.artifact), self.artifact.ref)
        files.write(host.path(self.record), self.artifact.sha256, 0o644)

    async def undo(self, host: Host) -> tuple[Undo, ...]:
        try:
            present = await docker.has_image(self.artifact.ref)
        except KubefortError:  # Docker does not run yet
            present = False
        return () if present else (RemoveDockerImage(self.artifact.ref),)
