"""A container that Docker runs and restarts."""

import hashlib
import time
from dataclasses import dataclass
from pathlib import Path

from kubefort_agent.core.resources.base import Resource
from kubefort_agent.core.resources.starts import digest_of
from kubefort_agent.core.resources.undo import RemoveContainer, Undo
from kubefort_agent.system import Host
from kubefort_agent.system.runtimes import docker

_RECHECK_INTERVAL_S = 60


@dataclass(frozen=True)
class DockerContainer(Resource):
    """A Docker container on the host network, with --restart=always.

    Attributes:
        mounts: (host path, container path, read-only) for each bind mount.
        read_at_start: Files that the process reads only at startup. A change recreates the container.
        oom_score_adj: The adjustment for the kernel's OOM killer, or None for Docker's default.
        user: The user to run as, or None for the image's default.
        restarted: Changing this value recreates the container.
        capabilities: Capabilities to add to Docker's defaults.
    """

    name: str
    image: str
    command: tuple[str, ...]
    environment: tuple[tuple[str, str], ...] = ()
    mounts: tuple[tuple[str, str, bool], ...] = ()
    read_at_start: tuple[Path, ...] = ()
    oom_score_adj: int | None = None
    replaces: tuple[str, ...] = ()
    user: str | None = None
    restarted: str = ""
    capabilities: tuple[str, ...] = ()

    @property
    def watched(self) -> tuple[Path, ...]:
        return tuple(directory / "*" for directory in docker.TASKS)

    @property
    def key(self) -> str:
        return f"container {self.name}"

    def digest(self, host: Host) -> str:
        """Return a digest of all the settings that require a new container when they change."""
        files_digest = digest_of(host, self.read_at_start) if self.read_at_start else ""
        # Running containers carry this digest, so any change to the format of the text recreates them.
        text = repr((self.image, self.command, self.environment, self.mounts, self.oom_score_adj, files_digest))
        text += self.user or ""
        text += self.restarted
        text += " ".join(self.capabilities)
        return hashlib.sha256(text.encode()).hexdigest()

    async def diff(self, host: Host) -> tuple[str, ...]:
        """Query Docker only after a container has started or exited, and once a minute."""
        digest = self.digest(host)
        changes = docker.change_token(host.root)
        token = None  # if changes cannot be detected, query every time
        if changes is not None:
            token = (changes, digest, time.monotonic() // _RECHECK_INTERVAL_S)
        return await host.cached_check(self.key, token, lambda: docker.difference(self.name, digest))

    async def apply(self, host: Host) -> None:
        await docker.run(
            self.name,
            self.digest(host),
            self.image,
            self.command,
            environment=dict(self.environment),
            volumes=[f"{source}:{target}:{'ro' if read_only else 'rw'}" for source, target, read_only in self.mounts],
            oom_score_adj=self.oom_score_adj,
            user=self.user,
            cap_add=list(self.capabilities),
        )

    async def stop(self, host: Host) -> None:
        await docker.remove(self.name)

    async def undo(self, host: Host) -> tuple[Undo, ...]:
        return (RemoveContainer(self.name),)
