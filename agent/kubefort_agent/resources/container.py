"""A container of Docker's own, restarted by Docker."""

from __future__ import annotations

import hashlib
import time
from dataclasses import dataclass
from pathlib import Path

from kubefort_agent.host import Host, docker
from kubefort_agent.resources.base import Resource
from kubefort_agent.resources.starts import digest_of
from kubefort_agent.resources.undo import RemoveContainer, Undo


@dataclass(frozen=True)
class Container(Resource):
    """A container on the host's network with --restart=always.

    `mounts` are (host path, path inside, read-only); `read_at_start` files whose change it does not notice; `score`
    is its oom_score_adj, None for Docker's own; `user` who runs it, "" for the image's; `capabilities` are those beside
    Docker's own; another `restarted` asks for another container.
    """

    name: str
    image: str
    command: tuple[str, ...]
    environment: tuple[tuple[str, str], ...] = ()
    mounts: tuple[tuple[str, str, bool], ...] = ()
    read_at_start: tuple[Path, ...] = ()
    score: int | None = None
    replaces: tuple[str, ...] = ()
    user: str = ""
    restarted: str = ""
    capabilities: tuple[str, ...] = ()

    @property
    def watched(self) -> tuple[Path, ...]:
        return tuple(directory / "*" for directory in docker.TASKS)

    @property
    def key(self) -> str:
        return f"container {self.name}"

    def digest(self, host: Host) -> str:
        """Of all that makes another container of it."""
        read = digest_of(host, self.read_at_start) if self.read_at_start else ""
        text = repr((self.image, self.command, self.environment, self.mounts, self.score, read))
        text = f"{text}{self.user}{self.restarted}{' '.join(self.capabilities)}"
        return hashlib.sha256(text.encode()).hexdigest()

    async def diff(self, host: Host) -> tuple[str, ...]:
        """Asks Docker when any container of its has started or ended, and once a minute."""
        digest, trace = self.digest(host), docker.change_token(host.root)
        mark = trace and (trace, digest, time.monotonic() // 60)
        return await host.cached_check(self.key, mark, lambda: docker.difference(self.name, digest))

    async def apply(self, host: Host) -> None:
        await docker.run(
            self.name,
            self.digest(host),
            self.image,
            self.command,
            environment=dict(self.environment),
            volumes=[f"{source}:{target}:{'ro' if fixed else 'rw'}" for source, target, fixed in self.mounts],
            oom_score_adj=self.score,
            user=self.user or None,
            cap_add=list(self.capabilities),
        )

    async def stop(self, host: Host) -> None:
        await docker.remove(self.name)

    async def undo(self, host: Host) -> tuple[Undo, ...]:
        return (RemoveContainer(self.name),)
