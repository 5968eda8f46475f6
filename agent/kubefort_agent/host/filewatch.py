"""The kernel says that a file was changed (inotify(7)), so that nobody has to look at it all the time."""

from __future__ import annotations

import asyncio
import ctypes
import os
import struct
from collections.abc import Callable, Iterable
from pathlib import Path

from kubefort.system import log

ATTRIB, CLOSE_WRITE, MOVED_FROM, MOVED_TO, CREATE, DELETE, ONLYDIR = 0x4, 0x8, 0x40, 0x80, 0x100, 0x200, 0x1000000
"""linux/inotify.h"""

_MASK = ATTRIB | CLOSE_WRITE | MOVED_FROM | MOVED_TO | CREATE | DELETE | ONLYDIR
_EVENT = struct.Struct("iIII")
"""Which watch, what happened, a cookie, and how long the name behind it is."""

_log = log.get("filewatch")


class FileWatch:
    """Calls `changed` with each path of `expect` that is written, made, moved, removed, or gets another mode or owner.

    Folders are watched, not files: a file that is replaced is another one, and one that is missing may come.
    """

    def __init__(self, root: Path, changed: Callable[[Path], None]) -> None:
        self._root, self._changed = root, changed
        self._paths: frozenset[Path] = frozenset()
        self._directories: dict[int, Path] = {}
        self._libc = ctypes.CDLL(None, use_errno=True)
        self._descriptor = self._libc.inotify_init1(os.O_NONBLOCK | os.O_CLOEXEC)
        if self._descriptor < 0:
            why = os.strerror(ctypes.get_errno())
            _log.warning("changes of files are found late: the kernel refuses to tell of them", error=why)
        else:
            asyncio.get_running_loop().add_reader(self._descriptor, self.read)

    def expect(self, paths: Iterable[Path]) -> None:
        """Watch these, FOLDER/* being everything in a folder. To be repeated now and then: folders come and go."""
        if self._descriptor < 0:
            return
        self._paths = frozenset(paths)
        self._directories = {}
        for directory in {path.parent for path in self._paths}:
            place = os.fsencode(self._root / str(directory).lstrip("/"))
            watch = self._libc.inotify_add_watch(self._descriptor, place, _MASK)
            if watch >= 0:
                self._directories[watch] = directory

    def read(self) -> None:
        """Tell what has happened until now."""
        try:
            events = os.read(self._descriptor, 1 << 16) if self._descriptor >= 0 else b""
        except BlockingIOError:
            return
        at = 0
        while at < len(events):
            watch, _, _, length = _EVENT.unpack_from(events, at)
            at += _EVENT.size + length
            name = os.fsdecode(events[at - length : at].rstrip(b"\0"))
            directory = self._directories.get(watch)
            if directory is not None and name:
                for path in {directory / name, directory / "*"} & self._paths:
                    self._changed(path)

    def close(self) -> None:
        if self._descriptor >= 0:
            asyncio.get_running_loop().remove_reader(self._descriptor)
            os.close(self._descriptor)
            self._descriptor = -1
