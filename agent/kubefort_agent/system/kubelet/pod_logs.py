"""Read the logs of static pods from /var/log/pods.

A log is at NAMESPACE_POD_UID/CONTAINER/N.log, where N is the container's restart count. kubelet rotates a large log to
N.log.YYYYMMDD-hhmmss and compresses all but the newest rotated file. A line has a timestamp, stdout or stderr, F (full)
or P (partial), and the text (kubernetes: pkg/kubelet/kuberuntime/logs, pkg/kubelet/logs/container_log_manager.go).
"""

from __future__ import annotations

import asyncio
import contextlib
import gzip
import itertools
import os
import re
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import BinaryIO, cast

from kubefort.model.hosts.log import MAX_LINE_LENGTH, LogLine, LogQuery

from kubefort_agent.system.log_lines import PODS, Log, batches, in_thread, parse_timestamp

POLL_INTERVAL_S = 0.5
"""How often to check a followed log for new lines."""

INITIAL_READ_BYTES = 1 << 16
"""How much of the end of a log to search for a tail first. Each further attempt reads four times as much."""

_NAME = re.compile(r"(\d+)\.log(?:\.(\d{8}-\d{6})(\.gz)?)?")
_NEWEST = "~"


async def read(component: str, query: LogQuery, root: Path) -> Log:
    """Yield the log of a static pod's container, oldest first."""
    log = PodLog(component, query, root)
    async for batch in in_thread(batches(log.read_initial())):
        yield batch
    while query.follow:
        await asyncio.sleep(POLL_INTERVAL_S)
        async for batch in in_thread(batches(log.read_new())):
            yield batch


def restarts(component: str, root: Path) -> int:
    """Return the restart count of a static pod's newest container."""
    names = (_NAME.fullmatch(file.name) for start in runs(root, component)[-1:] for file in start)
    return next((int(found[1]) for found in names if found), 0)


class PodLog:
    """A log reader that tracks its offset in each file."""

    def __init__(self, component: str, query: LogQuery, root: Path) -> None:
        self._component = component
        self._query = query
        self._root = root
        self._offsets: dict[int, int] = {}

    def read_initial(self) -> Iterator[LogLine]:
        """Yield the existing lines that match the query."""
        starts = runs(self._root, self._component)
        files = [file for start in (starts[:-1] if self._query.previous else starts) for file in start]
        first, begin, skipped = self._tail(files)
        for found in map(_stat, files[:first]):
            self._offsets[found.st_ino] = found.st_size
        for number, file in enumerate(files[first:]):
            yield from self._lines(file) if number else itertools.islice(self._lines(file, begin), skipped, None)

    def _tail(self, files: Sequence[Path]) -> tuple[int, int, int]:
        """Locate the start of the tail. Return the file index, a byte offset, and the lines to skip from there."""
        remaining = self._query.tail
        for index in reversed(range(len(files)) if remaining >= 0 else ()):
            size = 0 if files[index].suffix == ".gz" else _stat(files[index]).st_size
            for span in (INITIAL_READ_BYTES << shift for shift in range(0, 48, 2)):
                begin = max(0, size - span)
                count = sum(1 for _ in self._lines(files[index], begin))
                if count > remaining or not begin:
                    break
            if count >= remaining:
                return index, begin, count - remaining
            remaining -= count
        return 0, 0, 0

    def read_new(self) -> Iterator[LogLine]:
        """Yield the lines written since the last read. Compressed files have already been read."""
        files = [file for start in runs(self._root, self._component) for file in start if file.suffix != ".gz"]
        before = self._offsets
        self._offsets = {}
        for file in files:
            yield from self._lines(file, before.get(_stat(file).st_ino, 0))

    def _lines(self, path: Path, begin: int = 0) -> Iterator[LogLine]:
        """Yield the lines that start at or after offset `begin`, or nothing if kubelet has just removed the file."""
        with contextlib.suppress(FileNotFoundError), _open(path) as file:
            inode = os.fstat(file.fileno()).st_ino
            if begin:
                file.seek(begin - 1)
                file.readline()
            self._offsets[inode] = file.tell()
            for line in whole_lines(file):
                self._offsets[inode] = file.tell()
                if line.time > self._query.since:
                    yield line


def runs(root: Path, component: str) -> list[list[Path]]:
    """Return the remaining log files of each run of a component's container, oldest first."""
    found: dict[tuple[Path, int], dict[str, Path]] = {}
    for path in (root / PODS).glob(f"kube-system_{component}-*/{component}/*"):
        if match := _NAME.fullmatch(path.name):
            found.setdefault((path.parent, int(match[1])), {})[match[2] or _NEWEST] = path
    starts = [[files[stamp] for stamp in sorted(files)] for files in found.values()]
    return sorted(starts, key=lambda files: _stat(files[-1]).st_mtime)


def whole_lines(file: BinaryIO) -> Iterator[LogLine]:
    """Yield complete lines, joining partial ones. A line that is still being written is skipped."""
    text = ""
    time = 0.0
    while (raw := file.readline(MAX_LINE_LENGTH)).endswith(b"\n") or len(raw) == MAX_LINE_LENGTH:
        line = raw.decode(errors="replace").rstrip("\n")
        stamp, _, rest = line.partition(" ")
        found = parse_timestamp(stamp)
        if found is None:  # written by another runtime, or corrupt
            yield LogLine(time, line)
            continue
        time, (_, tag, part) = found, (*rest.split(" ", 2), "", "")[:3]
        text += part
        if not tag.startswith("P") or len(text) >= MAX_LINE_LENGTH:
            yield LogLine(time, text)
            text = ""


def _open(path: Path) -> BinaryIO:
    return cast(BinaryIO, gzip.open(path)) if path.suffix == ".gz" else path.open("rb")


def _stat(path: Path) -> os.stat_result:
    """Return the file's status, or all zeros if kubelet has just removed the file."""
    try:
        return path.stat()
    except FileNotFoundError:
        return os.stat_result((0,) * 10)
