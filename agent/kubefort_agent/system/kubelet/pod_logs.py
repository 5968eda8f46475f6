"""Read the logs of static pods from /var/log/pods.

A log is at NAMESPACE_POD_UID/CONTAINER/N.log, where N is the container's restart count. kubelet rotates a large log to
N.log.YYYYMMDD-hhmmss and compresses all but the newest rotated file. A line has a timestamp, stdout or stderr, F (full)
or P (partial), and the text (kubernetes: pkg/kubelet/kuberuntime/logs, pkg/kubelet/logs/container_log_manager.go).
"""

import asyncio
import contextlib
import gzip
import itertools
import os
import re
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import BinaryIO, NamedTuple, cast

from kubefort.model.hosts.log import MAX_LINE_LENGTH, LogLine, LogQuery

from kubefort_agent.system.log_lines import PODS, Log, batches, in_thread, parse_timestamp

POLL_INTERVAL_S = 0.5
"""How often to check a followed log for new lines."""

INITIAL_READ_BYTES = 1 << 16
"""How much of the end of a log to search for a tail first. Each further attempt reads four times as much."""

_NAME = re.compile(r"(?P<restarts>\d+)\.log(?:\.(?P<rotated_at>\d{8}-\d{6})(\.gz)?)?")
_NEWEST = "~"
"""Stands for the rotation time of the file that is still being written. It sorts after every real one."""


class _TailStart(NamedTuple):
    """Where to start reading: in which file, at which byte, and how many lines to skip from there."""

    file_index: int = 0
    offset: int = 0
    skipped_lines: int = 0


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
    all_runs = runs(root, component)
    if not all_runs:
        return 0
    file_of_newest_run = all_runs[-1][0]
    return int(file_of_newest_run.name.partition(".")[0])


class PodLog:
    """A log reader that tracks its offset in each file."""

    def __init__(self, component: str, query: LogQuery, root: Path) -> None:
        self._component = component
        self._query = query
        self._root = root
        # By inode, because rotation renames a file.
        self._offsets: dict[int, int] = {}

    def read_initial(self) -> Iterator[LogLine]:
        """Yield the existing lines that match the query."""
        selected_runs = runs(self._root, self._component)
        if self._query.previous:
            selected_runs = selected_runs[:-1]
        files = list(itertools.chain.from_iterable(selected_runs))
        if not files:
            return
        start = self._find_tail(files)
        # Mark the earlier files as read, so that `read_new` does not yield them.
        for file in files[: start.file_index]:
            status = _stat(file)
            self._offsets[status.st_ino] = status.st_size
        first_file, *later_files = files[start.file_index :]
        yield from itertools.islice(self._lines(first_file, start.offset), start.skipped_lines, None)
        for file in later_files:
            yield from self._lines(file)

    def _find_tail(self, files: Sequence[Path]) -> _TailStart:
        """Return where the last `query.tail` lines of the files start, or the very start if all lines are needed."""
        remaining = self._query.tail
        if remaining < 0:  # the query asks for all lines
            return _TailStart()
        for index in reversed(range(len(files))):
            offset, count = self._search_from_end(files[index], remaining)
            if count >= remaining:
                return _TailStart(index, offset, skipped_lines=count - remaining)
            remaining -= count
        return _TailStart()

    def _search_from_end(self, file: Path, wanted_lines: int) -> tuple[int, int]:
        """Return an offset with more than `wanted_lines` after it, or else 0, and the number of lines after it."""
        size = 0 if file.suffix == ".gz" else _stat(file).st_size  # a compressed file is read from its start
        span = INITIAL_READ_BYTES
        while True:
            offset = max(0, size - span)
            count = sum(1 for _ in self._lines(file, offset))
            if count > wanted_lines or offset == 0:
                return offset, count
            span *= 4

    def read_new(self) -> Iterator[LogLine]:
        """Yield the lines written since the last read. Compressed files have already been read."""
        all_files = itertools.chain.from_iterable(runs(self._root, self._component))
        files = [file for file in all_files if file.suffix != ".gz"]
        previous_offsets = self._offsets
        self._offsets = {}
        for file in files:
            yield from self._lines(file, previous_offsets.get(_stat(file).st_ino, 0))

    def _lines(self, path: Path, begin: int = 0) -> Iterator[LogLine]:
        """Yield the lines that start at or after offset `begin`, or nothing if kubelet has just removed the file."""
        with contextlib.suppress(FileNotFoundError), _open(path) as file:
            inode = os.fstat(file.fileno()).st_ino
            if begin:  # skip the rest of a line that starts before `begin`
                file.seek(begin - 1)
                file.readline()
            self._offsets[inode] = file.tell()
            for line in whole_lines(file):
                self._offsets[inode] = file.tell()
                if line.time > self._query.since:
                    yield line


def runs(root: Path, component: str) -> list[list[Path]]:
    """Return the remaining log files of each run of a component's container, oldest first."""
    # A run is identified by its directory and restart count. Each of its files has another rotation time.
    files_by_run: dict[tuple[Path, int], dict[str, Path]] = {}
    for path in (root / PODS).glob(f"kube-system_{component}-*/{component}/*"):
        if match := _NAME.fullmatch(path.name):
            run = (path.parent, int(match["restarts"]))
            rotated_at = match["rotated_at"] or _NEWEST
            files_by_run.setdefault(run, {})[rotated_at] = path
    all_runs = []
    for files_by_time in files_by_run.values():
        all_runs.append([path for _, path in sorted(files_by_time.items())])
    return sorted(all_runs, key=lambda files: _stat(files[-1]).st_mtime)


def whole_lines(file: BinaryIO) -> Iterator[LogLine]:
    """Yield complete lines, joining partial ones. A line that is still being written is skipped."""
    text = ""
    time = 0.0
    while True:
        raw = file.readline(MAX_LINE_LENGTH)
        if not raw.endswith(b"\n") and len(raw) < MAX_LINE_LENGTH:  # the end of the file
            return
        line = raw.decode(errors="replace").rstrip("\n")
        stamp, _, after_stamp = line.partition(" ")
        line_time = parse_timestamp(stamp)
        if line_time is None:  # written by another runtime, or corrupt
            yield LogLine(time, line)
            continue
        time = line_time
        _stream, _, after_stream = after_stamp.partition(" ")
        tag, _, part = after_stream.partition(" ")
        text += part
        is_partial = tag.startswith("P")
        if not is_partial or len(text) >= MAX_LINE_LENGTH:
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
