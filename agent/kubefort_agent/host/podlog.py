"""Logs of static pods, as kubelet and the container runtime leave them below /var/log/pods.

NAMESPACE_POD_UID/CONTAINER/N.log, N counted up at each start of the container; kubelet renames a log that has grown to
N.log.YYYYMMDD-hhmmss, and compresses all but the newest of these. A line is: time, stdout or stderr, F (P where it is
cut, and goes on), text (kubernetes: pkg/kubelet/kuberuntime/logs, pkg/kubelet/logs/container_log_manager.go).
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

from kubefort.model.log import LogLine, LogQuery

from kubefort_agent.host.loglines import MAX_LINE_LENGTH, Log, batches, in_thread, parse_timestamp

PODS = "var/log/pods"
POLL_INTERVAL_S = 0.5
"""Between two looks at a log that is followed."""

INITIAL_READ_BYTES = 1 << 16
"""Bytes at the end of a log in which a tail is looked for; then four times as many, and so on."""

_NAME = re.compile(r"(\d+)\.log(?:\.(\d{8}-\d{6})(\.gz)?)?")
_NEWEST = "~"


async def read(component: str, query: LogQuery, root: Path) -> Log:
    """What a static pod's container says, oldest first."""
    log = PodLog(component, query, root)
    async for portion in in_thread(batches(log.read_initial())):
        yield portion
    while query.follow:
        await asyncio.sleep(POLL_INTERVAL_S)
        async for portion in in_thread(batches(log.read_new())):
            yield portion


class PodLog:
    """Remembers how far it has read."""

    def __init__(self, component: str, query: LogQuery, root: Path) -> None:
        self._component, self._query, self._root = component, query, root
        self._ends: dict[int, int] = {}

    def read_initial(self) -> Iterator[LogLine]:
        """What there is and was asked for."""
        starts = runs(self._root, self._component)
        files = [file for start in (starts[:-1] if self._query.previous else starts) for file in start]
        first, begin, skipped = self._tail(files)
        for found in map(_stat, files[:first]):
            self._ends[found.st_ino] = found.st_size
        for number, file in enumerate(files[first:]):
            yield from self._lines(file) if number else itertools.islice(self._lines(file, begin), skipped, None)

    def _tail(self, files: Sequence[Path]) -> tuple[int, int, int]:
        """The file in which the wanted tail begins, a place before that in it, and how many lines are in between."""
        left = self._query.tail
        for index in reversed(range(len(files)) if left >= 0 else ()):
            size = 0 if files[index].suffix == ".gz" else _stat(files[index]).st_size
            for span in (INITIAL_READ_BYTES << shift for shift in range(0, 48, 2)):
                begin = max(0, size - span)
                count = sum(1 for _ in self._lines(files[index], begin))
                if count > left or not begin:
                    break
            if count >= left:
                return index, begin, count - left
            left -= count
        return 0, 0, 0

    def read_new(self) -> Iterator[LogLine]:
        """What was written since; a compressed log is one that was read before."""
        files = [file for start in runs(self._root, self._component) for file in start if file.suffix != ".gz"]
        before, self._ends = self._ends, {}
        for file in files:
            yield from self._lines(file, before.get(_stat(file).st_ino, 0))

    def _lines(self, path: Path, begin: int = 0) -> Iterator[LogLine]:
        """The lines that begin at a place of a file or behind it. One that kubelet has just removed has none."""
        with contextlib.suppress(FileNotFoundError), _open(path) as file:
            inode = os.fstat(file.fileno()).st_ino
            if begin:
                file.seek(begin - 1)
                file.readline()
            self._ends[inode] = file.tell()
            for line in whole_lines(file):
                self._ends[inode] = file.tell()
                if line.time > self._query.since:
                    yield line


def runs(root: Path, component: str) -> list[list[Path]]:
    """The files of each start of a component's container that are left, oldest first."""
    found: dict[tuple[Path, int], dict[str, Path]] = {}
    for path in (root / PODS).glob(f"kube-system_{component}-*/{component}/*"):
        if match := _NAME.fullmatch(path.name):
            found.setdefault((path.parent, int(match[1])), {})[match[2] or _NEWEST] = path
    starts = [[files[stamp] for stamp in sorted(files)] for files in found.values()]
    return sorted(starts, key=lambda files: _stat(files[-1]).st_mtime)


def whole_lines(file: BinaryIO) -> Iterator[LogLine]:
    """Lines with their parts put together; what is still being written is left."""
    text, time = "", 0.0
    while (raw := file.readline(MAX_LINE_LENGTH)).endswith(b"\n") or len(raw) == MAX_LINE_LENGTH:
        line = raw.decode(errors="replace").rstrip("\n")
        stamp, _, rest = line.partition(" ")
        found = parse_timestamp(stamp)
        if found is None:  # of another runtime, or damaged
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
    """All zeros for a file that kubelet has just removed."""
    try:
        return path.stat()
    except FileNotFoundError:
        return os.stat_result((0,) * 10)
