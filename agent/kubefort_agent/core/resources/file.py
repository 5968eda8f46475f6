"""A file with a given content and mode."""

from __future__ import annotations

import difflib
import os
from dataclasses import dataclass
from pathlib import Path

from kubefort.redaction.config_lines import redact
from kubefort.system import files

from kubefort_agent.core.resources.base import Resource
from kubefort_agent.core.resources.starts import forget_start
from kubefort_agent.core.resources.undo import Undo
from kubefort_agent.core.resources.undo_files import RestoreFile
from kubefort_agent.system import Host

MAX_ADDED_LINES = 40


@dataclass(frozen=True)
class File(Resource):
    """A file. Missing parent directories are created. `unit` is restarted after the file changes."""

    path: Path
    content: bytes
    mode: int = 0o644
    unit: str = ""

    @property
    def key(self) -> str:
        return f"file {self.path}"

    @property
    def watched(self) -> tuple[Path, ...]:
        return (self.path,)

    async def diff(self, host: Host) -> tuple[str, ...]:
        """Hide the content if the old or new file is private, to keep registry passwords out of logs and events."""
        actual = host.path(self.path)
        private = not self.mode & 0o077 or (actual.exists() and not actual.stat().st_mode & 0o077)
        return difference(actual, self.path, self.content, self.mode, secret=private)

    async def apply(self, host: Host) -> None:
        if self.unit:  # do this first, so that a crash after the write cannot lose the restart
            forget_start(host, self.unit)
        files.write(host.path(self.path), self.content, self.mode)

    async def undo(self, host: Host) -> tuple[Undo, ...]:
        return (before(host, self.path),)


def difference(actual: Path, name: Path, content: bytes, mode: int, *, secret: bool = False) -> tuple[str, ...]:
    """Return how the file at `actual` differs, labelled with `name`. Non-secret text is shown as a unified diff."""
    try:
        found = actual.read_bytes()
        found_mode = actual.stat().st_mode & 0o7777
    except FileNotFoundError:
        return (f"{name}: is missing",)
    lines: list[str] = []
    if found != content:
        hidden = secret or _has_credentials(found) or _has_credentials(content)
        lines += [f"{name}: content differs"] if hidden else text_difference(name, found, content)
    if found_mode != mode:
        lines.append(f"{name}: mode is {found_mode:04o}, expected {mode:04o}")
    return tuple(lines)


def _has_credentials(content: bytes) -> bool:
    lines = content.decode(errors="replace").splitlines()
    return list(redact(lines)) != lines


def text_difference(name: Path, found: bytes, wanted: bytes) -> list[str]:
    """Return the removed and added lines, each prefixed with the file name, and with credentials hidden.

    Only added lines are left out of a long diff. A removed line may be a setting that the operator is about to lose.
    """
    try:
        old, new = found.decode().splitlines(), wanted.decode().splitlines()
    except UnicodeDecodeError:
        return [f"{name}: content differs"]
    shown_old = list(redact(old))
    shown_new = list(redact(new))
    lines: list[str] = []
    added = 0
    for change, old_start, old_end, new_start, new_end in difflib.SequenceMatcher(None, old, new).get_opcodes():
        if change != "equal":
            lines += [f"{name}: -{line}" for line in shown_old[old_start:old_end]]
            lines += [f"{name}: +{line}" for line in shown_new[new_start:new_end][: max(0, MAX_ADDED_LINES - added)]]
            added += new_end - new_start
    if added > MAX_ADDED_LINES:
        lines.append(f"{name}: and {added - MAX_ADDED_LINES} more added lines")
    return lines or [f"{name}: line endings differ"]


def before(host: Host, path: Path) -> RestoreFile:
    """Return the step that restores the current file at `path` and removes any directories created for it."""
    actual = host.path(path)
    link = str(actual.readlink()) if actual.is_symlink() else ""
    try:
        found = actual.stat()
        owner = (found.st_uid, found.st_gid) if (found.st_uid, found.st_gid) != (os.geteuid(), os.getegid()) else None
        return RestoreFile(str(path), actual.read_bytes(), found.st_mode & 0o7777, link=link, owner=owner)
    except OSError:
        missing = tuple(str(parent) for parent in path.parents if not host.path(parent).exists())
        return RestoreFile(str(path), created=missing, link=link)
