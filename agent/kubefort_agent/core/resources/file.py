"""A file with a given content and mode."""

import difflib
import os
import stat
from dataclasses import dataclass
from pathlib import Path

from kubefort.model.settings.defaults import FILES_HAVE_HEADERS
from kubefort.redaction.config_lines import redact
from kubefort.system import file_status, files

from kubefort_agent.core.resources.base import WATCHED_INTERVAL_S, Resource
from kubefort_agent.core.resources.starts import forget_start
from kubefort_agent.core.resources.undo import Undo
from kubefort_agent.core.resources.undo_files import RestoreFile
from kubefort_agent.system import Host, header

MAX_ADDED_LINES = 40
_GROUP_AND_OTHERS = 0o077


@dataclass(frozen=True)
class File(Resource):
    """A file. Missing parent directories are created. `unit` is restarted after the file changes."""

    path: Path
    content: bytes
    mode: int = 0o644
    unit: str | None = None
    check_interval_s = WATCHED_INTERVAL_S

    @property
    def key(self) -> str:
        return f"file {self.path}"

    @property
    def watched(self) -> tuple[Path, ...]:
        return (self.path,)

    async def diff(self, host: Host) -> tuple[str, ...]:
        """Hide the content if the old or new file is private, to keep registry passwords out of logs and events."""
        actual = host.path(self.path)
        private = _is_private(self.mode) or (file_status.exists(actual) and _is_private(actual.stat().st_mode))
        return difference(actual, self.path, self.content, self.mode, secret=private)

    async def apply(self, host: Host) -> None:
        if self.unit:  # do this first, so that a crash after the write cannot lose the restart
            forget_start(host, self.unit)
        write_generated(host, self.path, self.content, self.mode)

    async def undo(self, host: Host) -> tuple[Undo, ...]:
        return (restore_step(host, self.path),)


def write_generated(host: Host, path: Path, content: bytes, mode: int = 0o644) -> None:
    """Write a file whose content Kubefort generates, with a header if the file and the host's defaults allow one."""
    spec = host.stored_spec()
    # A host with older defaults can be rolled back to an agent that would take the header for an edit.
    has_headers = spec is not None and spec.defaults_version >= FILES_HAVE_HEADERS
    if has_headers and content and header.is_allowed_in(path):
        content = header.of(path) + content
    files.write(host.path(path), content, mode)


def _is_private(mode: int) -> bool:
    return not mode & _GROUP_AND_OTHERS


def difference(actual: Path, name: Path, content: bytes, mode: int, *, secret: bool = False) -> tuple[str, ...]:
    """Return how the file at `actual` differs, apart from its header. Non-secret text is shown as a unified diff.

    `name` is the file's path on the host.
    """
    try:
        actual_content = actual.read_bytes()
        actual_mode = stat.S_IMODE(actual.stat().st_mode)
    except FileNotFoundError:
        return (f"{name}: is missing",)
    lines: list[str] = []
    if actual_content != content:  # otherwise a header is part of the wanted content
        actual_content = header.removed(name, actual_content)
    if actual_content != content:
        if secret or _has_credentials(actual_content) or _has_credentials(content):
            lines.append(f"{name}: content differs")
        else:
            lines += text_difference(name, actual_content, content)
    if actual_mode != mode:
        lines.append(f"{name}: mode is {actual_mode:04o}, expected {mode:04o}")
    return tuple(lines)


def _has_credentials(content: bytes) -> bool:
    lines = content.decode(errors="replace").splitlines()
    return list(redact(lines)) != lines


def text_difference(name: Path, actual: bytes, wanted: bytes) -> list[str]:
    """Return the removed and added lines, each prefixed with the file name, and with credentials hidden.

    At most MAX_ADDED_LINES added lines are shown. Removed lines are always shown, because each may be a setting that
    the operator is about to lose.
    """
    try:
        old_lines = actual.decode().splitlines()
        new_lines = wanted.decode().splitlines()
    except UnicodeDecodeError:
        return [f"{name}: content differs"]
    redacted_old = list(redact(old_lines))
    redacted_new = list(redact(new_lines))
    matcher = difflib.SequenceMatcher(None, old_lines, new_lines)
    lines: list[str] = []
    added_count = 0
    for change, old_start, old_end, new_start, new_end in matcher.get_opcodes():
        if change == "equal":
            continue
        removed = redacted_old[old_start:old_end]
        added = redacted_new[new_start:new_end]
        still_allowed = max(0, MAX_ADDED_LINES - added_count)
        lines += [f"{name}: -{line}" for line in removed]
        lines += [f"{name}: +{line}" for line in added[:still_allowed]]
        added_count += new_end - new_start
    if added_count > MAX_ADDED_LINES:
        lines.append(f"{name}: and {added_count - MAX_ADDED_LINES} more added lines")
    return lines or [f"{name}: line endings differ"]


def restore_step(host: Host, path: Path) -> RestoreFile:
    """Return the undo step that brings `path` back to its current state.

    If there is no file now, the step removes the file and the directories that are created for it.
    """
    file = host.path(path)
    link_target = str(file.readlink()) if file_status.is_symlink(file) else ""
    try:
        status = file.stat()
        content = file.read_bytes()
    except OSError:
        missing_directories = tuple(str(parent) for parent in path.parents if not file_status.exists(host.path(parent)))
        return RestoreFile(str(path), created=missing_directories, link=link_target)
    owner = (status.st_uid, status.st_gid)
    is_owned_by_agent = owner == (os.geteuid(), os.getegid())
    return RestoreFile(
        str(path),
        content=content,
        mode=stat.S_IMODE(status.st_mode),
        link=link_target,
        owner=None if is_owned_by_agent else owner,
    )
