"""A cluster secret that is cached on this host and fetched again only after it is replaced."""

import hashlib
import os
from collections.abc import Iterable, Iterator
from dataclasses import dataclass
from pathlib import Path

from kubefort.errors import Unavailable
from kubefort.system import file_status, files

from kubefort_agent.core.resources.base import WATCHED_INTERVAL_S, Resource
from kubefort_agent.core.resources.file import difference, restore_step
from kubefort_agent.core.resources.undo import Undo
from kubefort_agent.core.resources.undo_files import RestoreFile
from kubefort_agent.system import Host

CACHE_DIRECTORY = Path("/var/lib/kubefort/secrets")
REPLACED = CACHE_DIRECTORY / "replaced"
"""Holds NAME.DIGEST for each content that a secret had before. It may be the last copy of a key, so only a reset
deletes it."""


def held(host: Host, names: Iterable[str]) -> Iterator[tuple[str, bytes]]:
    """Yield (name, content) for each named secret that this host has: its latest backup, if any, then its content."""
    cache = host.path(CACHE_DIRECTORY)
    cached_names = {path.relative_to(cache).as_posix() for path in cache.rglob("*") if file_status.is_file(path)}
    for name in set(names) & cached_names:
        backups = sorted(host.path(REPLACED).glob(f"{name}.*"), key=lambda path: path.stat().st_mtime_ns)
        if backups:
            yield name, backups[-1].read_bytes()
        yield name, (cache / name).read_bytes()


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
    check_interval_s = WATCHED_INTERVAL_S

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
        if self._differs_from_spec(content):
            return (f"{self.path}: secret {self.name} has been replaced",)
        if self._is_damaged(host, content):
            return (f"{self.cache_path}: is damaged",)
        return difference(host.path(self.path), self.path, content, self.mode, secret=True)

    async def apply(self, host: Host) -> None:
        cached = host.path(self.cache_path)
        if file_status.exists(cached) and self._is_damaged(host, cached.read_bytes()):
            self._repair_or_remove_cached_copy(host)
        if not file_status.exists(cached) or self._differs_from_spec(cached.read_bytes()):
            await self._fetch_into_cache(host)
        self._write_with_backup(host, host.path(self.path), cached.read_bytes(), self.mode)

    def _repair_or_remove_cached_copy(self, host: Host) -> None:
        """Restore the damaged copy from the file. If that is damaged too, remove the copy: other resources read it."""
        cached = host.path(self.cache_path)
        file = host.path(self.path)
        if file_status.is_file(file) and not self._is_damaged(host, file.read_bytes()):
            self._write_with_backup(host, cached, file.read_bytes(), 0o600)
        else:
            self._back_up(host, cached.read_bytes())
            files.remove(cached)

    async def _fetch_into_cache(self, host: Host) -> None:
        content = await host.source.secret(self.name)
        if self._differs_from_spec(content):
            raise Unavailable(
                f"secret {self.name} has changed on the coordinator since this spec was published",
                "wait for the agent to retry with the next spec",
            )
        files.make_directory(host.path(CACHE_DIRECTORY), 0o700)
        files.link(host.path(self._digest_link), _short_digest(content))
        self._write_with_backup(host, host.path(self.cache_path), content, 0o600)

    def _write_with_backup(self, host: Host, path: Path, content: bytes, mode: int) -> None:
        if file_status.is_file(path):
            old_content = path.read_bytes()
            if old_content != content:
                self._back_up(host, old_content)
        files.write(path, content, mode)

    def _back_up(self, host: Host, content: bytes) -> None:
        digest = hashlib.sha256(content).hexdigest()[:16]
        files.write(host.path(REPLACED / f"{self.name}.{digest}"), content, 0o600)

    def _differs_from_spec(self, content: bytes) -> bool:
        return bool(self.sha256) and hashlib.sha256(content).hexdigest() != self.sha256

    @property
    def _digest_link(self) -> Path:
        """A symlink whose target is the digest of the content that was fetched.

        A link keeps its short target in the inode, so the digest outlasts the loss of all data blocks.
        """
        return self.cache_path.with_name(f".{self.cache_path.name}.sha256")

    def _is_damaged(self, host: Host, content: bytes) -> bool:
        """Return whether the content has neither the digest in the spec nor the one with which it was fetched."""
        if self.sha256 and not self._differs_from_spec(content):
            return False
        link = host.path(self._digest_link)
        return file_status.is_symlink(link) and os.readlink(link) != _short_digest(content)

    async def undo(self, host: Host) -> tuple[Undo, ...]:
        return (restore_step(host, self.path), RestoreFile(str(self.cache_path)), RestoreFile(str(self._digest_link)))


def _short_digest(content: bytes) -> str:
    return hashlib.sha256(content).hexdigest()[:32]
