"""Move damaged state aside, so that its component rebuilds it (docs/concepts/damaged-files.md).

    in use ── move ──▶ HOME/kubefort-damaged/N-KIND/ ── newer copies, or too large ──▶ deleted

The caller has the evidence that the state is rebuildable and damaged, and that nothing uses it.
"""

import asyncio
import os
import shutil
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path
from urllib.parse import quote, unquote

from kubefort.errors import Refused
from kubefort.model.hosts.reasons import STATE_MOVED_ASIDE
from kubefort.model.text import is_number
from kubefort.system import file_status, files
from kubefort.system.paths import RUN

from kubefort_agent.system import mounts
from kubefort_agent.system.host import Host

DIRECTORY = "kubefort-damaged"
MAX_COPIES = 10
MAX_BYTES = 256 << 20
"""Limits for each home. The newest copy may be larger until its component has recovered."""

_TRIED = RUN / "moved-aside"
"""Outlasts the agent but not the boot, because each power cut can do new damage."""


@dataclass(frozen=True)
class Rebuildable:
    """One kind of state that a component can rebuild.

    Attributes:
        kind: Its name on the host, such as "containerd-metadata".
        home: A directory that contains the state, on the same file system. The copies are kept there.
    """

    kind: str
    home: Path

    def was_tried(self, host: Host) -> bool:
        """Return whether the state was moved aside in this boot, and its component has not recovered since."""
        return file_status.exists(self._marker_file(host))

    def record_try(self, host: Host) -> None:
        """Make `was_tried` hold. Call this if the component has removed the state, and nothing is left to move."""
        files.write(self._marker_file(host), str(self.home))

    async def move_aside(self, host: Host, paths: Sequence[Path], why: str) -> bool:
        """Rename those of `paths` that exist, durably and in order, and emit an event with the evidence `why`.

        List the damaged path last, so that an interrupted move leaves the evidence for the next attempt. Return False
        and change nothing if `was_tried`, or if no path exists. Raises Refused if a path holds a mount, or OSError.
        """
        present = [path for path in paths if file_status.is_taken(host.path(path))]
        if not present or self.was_tried(host):
            return False
        directories = tuple(str(path) for path in present if not file_status.is_symlink(host.path(path)))
        if mounted := mounts.mounted_below(host.root, directories):
            raise Refused(f"cannot move {self.kind} aside: {mounted[0]} is mounted", f"run `umount {mounted[0]}`")
        # Copies are numbered and not dated, because the clock may be wrong.
        number = max(map(_copy_number, self._copies(host)), default=0) + 1
        copy = self.home / DIRECTORY / f"{number}-{self._name}"
        files.make_directory(host.path(copy.parent), 0o700)
        for path in present:
            files.move(host.path(path), host.path(copy / path.relative_to(self.home)))
        self.record_try(host)
        host.event(STATE_MOVED_ASIDE, f"{why}; moved to {copy}", tuple(map(str, present)))
        await asyncio.to_thread(_prune, self._copies(host), keep_newest=True)
        return True

    async def recovered(self, host: Host) -> None:
        """Record that the component works again, so that new damage is healed too. Cheap if nothing was moved."""
        if self.was_tried(host):
            await asyncio.to_thread(_prune, self._copies(host), keep_newest=False)
            files.remove(self._marker_file(host))

    @property
    def _name(self) -> str:
        return quote(self.kind, safe="")[:200]

    def _marker_file(self, host: Host) -> Path:
        return host.path(_TRIED / self._name)

    def _copies(self, host: Host) -> list[Path]:
        """Return the copies of all kinds in the home, newest first."""
        paths = host.path(self.home / DIRECTORY).glob("*-*")
        copies = [path for path in paths if _copy_number(path) > 0]
        return sorted(copies, key=_copy_number, reverse=True)


def tried(host: Host, home: Path) -> list[Rebuildable]:
    """Return the kinds of state in `home` for which `was_tried` holds."""
    markers = (host.path(_TRIED / name) for name in files.visible(host.path(_TRIED)))
    return [Rebuildable(unquote(marker.name), home) for marker in markers if marker.read_text() == str(home)]


def _copy_number(copy: Path) -> int:
    """Return the N of a copy called N-KIND, which is at least 1. Return 0 for any other name."""
    prefix = copy.name.partition("-")[0]
    return int(prefix) if is_number(prefix) else 0


def _prune(copies: Sequence[Path], *, keep_newest: bool) -> None:
    """Delete the copies, given newest first, that exceed the limits. With `keep_newest`, the first one always stays."""
    kept_count = 0
    kept_bytes = 0
    for position, copy in enumerate(copies):
        size = _size(copy)
        is_protected = keep_newest and position == 0
        is_within_limits = kept_count < MAX_COPIES and kept_bytes + size <= MAX_BYTES
        if is_protected or is_within_limits:
            kept_count += 1
            kept_bytes += size
        else:
            shutil.rmtree(copy)


def _size(directory: Path) -> int:
    """Return the size of all files below a directory. One that cannot be measured counts as too large."""
    total = 0
    try:
        for parent, _, names in os.walk(directory):
            total += sum(os.lstat(f"{parent}/{name}").st_size for name in names)
    except OSError:  # a container has created a path that is too long
        return MAX_BYTES + 1
    return total
