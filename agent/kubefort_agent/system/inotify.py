"""Watch files for changes with inotify(7), to avoid frequent polling."""

import asyncio
import ctypes
import os
import struct
from collections.abc import Callable, Iterable, Iterator
from pathlib import Path

from kubefort.system import log

ATTRIB = 0x4
CLOSE_WRITE = 0x8
MOVED_FROM = 0x40
MOVED_TO = 0x80
CREATE = 0x100
DELETE = 0x200
ONLYDIR = 0x1000000
"""linux/inotify.h"""

_MASK = ATTRIB | CLOSE_WRITE | MOVED_FROM | MOVED_TO | CREATE | DELETE | ONLYDIR
_EVENT = struct.Struct("iIII")
"""struct inotify_event: watch descriptor, mask, cookie, and the length of the name that follows."""

_log = log.get("filewatch")


class FileWatch:
    """Calls `changed` with each watched path that is written, created, moved, removed, or changes mode or owner.

    It watches the parent directories, because a replaced file has a new inode and a missing file may appear later.
    """

    def __init__(self, root: Path, changed: Callable[[Path], None]) -> None:
        self._root = root
        self._changed = changed
        self._paths: frozenset[Path] = frozenset()
        self._directories: dict[int, Path] = {}  # by watch descriptor
        self._libc = ctypes.CDLL(None, use_errno=True)
        # Negative if inotify is not available, and after `close`.
        self._descriptor = self._libc.inotify_init1(os.O_NONBLOCK | os.O_CLOEXEC)
        if self._descriptor < 0:
            reason = os.strerror(ctypes.get_errno())
            _log.warning("cannot initialize inotify; file changes will be detected only by polling", error=reason)
        else:
            asyncio.get_running_loop().add_reader(self._descriptor, self.read)

    def expect(self, paths: Iterable[Path]) -> None:
        """Set the paths to watch; DIRECTORY/* matches all entries. Call periodically, as directories come and go."""
        if self._descriptor < 0:
            return
        self._paths = frozenset(paths)
        self._directories = {}
        for directory in {path.parent for path in self._paths}:
            encoded = os.fsencode(self._root / str(directory).lstrip("/"))
            watch = self._libc.inotify_add_watch(self._descriptor, encoded, _MASK)
            if watch >= 0:
                self._directories[watch] = directory

    def read(self) -> None:
        """Dispatch the pending events."""
        if self._descriptor < 0:
            return
        try:
            events = os.read(self._descriptor, 1 << 16)
        except BlockingIOError:
            return
        for watch, name in _parse_events(events):
            directory = self._directories.get(watch)
            if directory is None or not name:  # an event without a name is about the directory itself
                continue
            for path in {directory / name, directory / "*"} & self._paths:
                self._changed(path)

    def close(self) -> None:
        if self._descriptor >= 0:
            asyncio.get_running_loop().remove_reader(self._descriptor)
            os.close(self._descriptor)
            self._descriptor = -1


def _parse_events(events: bytes) -> Iterator[tuple[int, str]]:
    """Yield the watch descriptor and the file name of each event."""
    offset = 0
    while offset < len(events):
        watch, _, _, name_length = _EVENT.unpack_from(events, offset)
        offset += _EVENT.size
        padded_name = events[offset : offset + name_length]
        offset += name_length
        yield watch, os.fsdecode(padded_name.rstrip(b"\0"))
