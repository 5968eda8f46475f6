"""A cluster secret that is cached on this host and fetched again only after it is replaced."""

from __future__ import annotations

import hashlib
import os
from collections.abc import Iterable, Iterator
from dataclasses import dataclass
from pathlib import Path

from kubefort.errors import Unavailable
from kubefort.system import files

from kubefort_agent.core.resources.base import Resource
from kubefort_agent.core.resources.file import before, difference
from kubefort_agent.core.resources.undo import Undo
from kubefort_agent.core.resources.undo_files import RestoreFile
from kubefort_agent.system import Host

CACHE_DIRECTORY = Path("/var/lib/kubefort/secrets")
REPLACED = CACHE_DIRECTORY / "replaced"
"""Holds NAME.DIGEST for each content that a secret had before. It may be the last copy of a key, so only a reset
deletes it."""


def held(host: Host, names: Iterable[str]) -> Iterator[tuple[str, bytes]]:
    """Yield (name, content) of the named secrets that this host has: the one replaced last, then the current one."""
    directory = host.path(CACHE_DIRECTORY)
    for name in set(names) & {
        path.relative_to(directory).as_posix() for path in directory.rglob("*") if path.is_file()
    }:
        earlier = sorted(host.path(REPLACED).glob(f"{name}.*"), key=lambda path: path.stat().st_mtime_ns)
        yield from ((name, path.read_bytes()) for path in (*earlier[-1:], directory / name))


@dataclass(frozen=True)
class Secret(Resource):
    """A file that contains a secret. A copy in CACHE_DIRECTORY restores it while the coordinator is unreachable.

    Other content is never overwritten: it is first copied to REPLACED. A copy that no longer has the digest with which
    it was fetched is damaged. It is restored from the file, or fetched again, and never replaces the file.

    Attributes:
        sha256: The digest of the expected content. If empty, the first content that was fetched is kept.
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
            return (f"{self.path}: secret {self.name} has not been fetched yet",)
        if self._is_stale(content):
            return (f"{self.path}: secret {self.name} has been replaced",)
        if self._is_damaged(host, content):
            return (f"{self.cache_path}: is damaged",)
        return difference(host.path(self.path), self.path, content, self.mode, secret=True)

    async def apply(self, host: Host) -> None:
        cached = host.path(self.cache_path)
        file = host.path(self.path)
        if cached.exists() and self._is_damaged(host, cached.read_bytes()):
            if file.is_file() and not self._is_damaged(host, file.read_bytes()):
                self._replace(host, cached, file.read_bytes(), 0o600)
            else:  # other resources read the copy, and must not use it until it is fetched again
                self._keep(host, cached.read_bytes())
                files.remove(cached)
        if not cached.exists() or self._is_stale(cached.read_bytes()):
            content = await host.source.secret(self.name)
            if self._is_stale(content):
                raise Unavailable(
                    f"secret {self.name} has changed on the coordinator since this spec was published",
                    "wait for the agent to retry with the next spec",
                )
            files.make_directory(host.path(CACHE_DIRECTORY), 0o700)
            files.link(host.path(self._digest_link), _short_digest(content))
            self._replace(host, cached, content, 0o600)
        self._replace(host, file, cached.read_bytes(), self.mode)

    def _replace(self, host: Host, path: Path, content: bytes, mode: int) -> None:
        if path.is_file() and (old := path.read_bytes()) != content:
            self._keep(host, old)
        files.write(path, content, mode)

    def _keep(self, host: Host, old: bytes) -> None:
        files.write(host.path(REPLACED / f"{self.name}.{hashlib.sha256(old).hexdigest()[:16]}"), old, 0o600)

    def _is_stale(self, content: bytes) -> bool:
        return bool(self.sha256) and hashlib.sha256(content).hexdigest() != self.sha256

    @property
    def _digest_link(self) -> Path:
        """A link keeps its short target in the inode, so the digest outlasts the loss of all data blocks."""
        return self.cache_path.with_name(f".{self.cache_path.name}.sha256")

    def _is_damaged(self, host: Host, content: bytes) -> bool:
        link = host.path(self._digest_link)
        is_expected = bool(self.sha256) and not self._is_stale(content)
        return not is_expected and link.is_symlink() and os.readlink(link) != _short_digest(content)

    async def undo(self, host: Host) -> tuple[Undo, ...]:
        return (before(host, self.path), RestoreFile(str(self.cache_path)), RestoreFile(str(self._digest_link)))


def _short_digest(content: bytes) -> str:
    return hashlib.sha256(content).hexdigest()[:32]
