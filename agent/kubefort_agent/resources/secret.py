"""A secret of the cluster: fetched once, and again when it was replaced; kept on this host's disk."""

from __future__ import annotations

import hashlib
from dataclasses import dataclass
from pathlib import Path

from kubefort.errors import Unavailable
from kubefort.system import files

from kubefort_agent.host import Host
from kubefort_agent.resources.base import Resource
from kubefort_agent.resources.file import before, difference
from kubefort_agent.resources.undo import RestoreFile, Undo

CACHE_DIRECTORY = Path("/var/lib/kubefort/secrets")


@dataclass(frozen=True)
class Secret(Resource):
    """The file of a secret. A copy below KEPT brings it back when the coordinator is away.

    sha256   of the content, "" where whatever was fetched first is right
    """

    path: Path
    name: str
    mode: int = 0o600
    sha256: str = ""

    @property
    def key(self) -> str:
        return f"secret {self.path}"

    @property
    def cache_path(self) -> Path:
        return CACHE_DIRECTORY / self.name

    @property
    def watched(self) -> tuple[Path, ...]:
        return (self.path,)

    async def diff(self, host: Host) -> tuple[str, ...]:
        try:
            content = host.path(self.cache_path).read_bytes()
        except FileNotFoundError:
            return (f"{self.path}: the secret {self.name} was not fetched yet",)
        if self._is_old(content):
            return (f"{self.path}: the secret {self.name} was replaced",)
        return difference(host.path(self.path), self.path, content, self.mode, secret=True)

    async def apply(self, host: Host) -> None:
        kept = host.path(self.cache_path)
        if not kept.exists() or self._is_old(kept.read_bytes()):
            content = await host.source.secret(self.name)
            if self._is_old(content):
                raise Unavailable(f"the coordinator has another secret {self.name} by now", "It goes on by itself.")
            files.make_directory(host.path(CACHE_DIRECTORY), 0o700)
            files.write(kept, content, 0o600)
        files.write(host.path(self.path), kept.read_bytes(), self.mode)

    def _is_old(self, content: bytes) -> bool:
        return bool(self.sha256) and hashlib.sha256(content).hexdigest() != self.sha256

    async def undo(self, host: Host) -> tuple[Undo, ...]:
        return (before(host, self.path), RestoreFile(str(self.cache_path)))
