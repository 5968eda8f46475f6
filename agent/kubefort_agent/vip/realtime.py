"""Keep the event loop on time and notify systemd. If the host denies a feature, warn and continue without it."""

import contextlib
import ctypes
import gc
import math
import os
import signal
import socket
import sys
import time
from collections.abc import Sequence
from functools import partial
from typing import Any, NamedTuple

_MCL_CURRENT = 1
_MCL_FUTURE = 2
_MCL_ONFAULT = 4
_MADV_DONTNEED = 4
_MADV_DONTNEED_LOCKED = 24
_REAL_TIME_PRIORITY = 50
_HIGHEST_NICE_PRIORITY = -20
_SYSLOG_ERROR = 3
_SYSLOG_WARNING = 4
_SYSLOG_INFO = 6

IMMEDIATELY = 0.0
"""A deadline that has always passed."""
NEVER = math.inf
"""A deadline that never passes."""


class Waits(NamedTuple):
    """What the event loop waits for: descriptors to read and to write, and deadlines. None is a timer that is off."""

    reads: list[int]
    writes: list[int]
    deadlines: list[float | None]


class FileStamp(NamedTuple):
    """A value that changes when a file is written or replaced."""

    modified_ns: int
    inode: int


def monotonic() -> float:
    """Return a time in seconds that never jumps and keeps counting while the host is suspended."""
    return time.clock_gettime(time.CLOCK_BOOTTIME)


def file_stamp(path: os.PathLike[str]) -> FileStamp | None:
    """Return the stamp of a file, or None if it does not exist."""
    try:
        stat = os.stat(path)
    except OSError:
        return None
    return FileStamp(stat.st_mtime_ns, stat.st_ino)


def log_error(message: str) -> None:
    _log(_SYSLOG_ERROR, message)


def log_warning(message: str) -> None:
    _log(_SYSLOG_WARNING, message)


def log_info(message: str) -> None:
    _log(_SYSLOG_INFO, message)


def _log(syslog_level: int, message: str) -> None:
    """Log one line for journald. structlog would add 8 MB."""
    prefix = f"<{syslog_level}>" if "JOURNAL_STREAM" in os.environ else ""
    print(f"{prefix}{message}", file=sys.stderr, flush=True)


def enter() -> list[str]:
    """Enable real-time scheduling and lock memory. Return a warning for each denied feature."""
    warnings = []
    # Free memory before locking it.
    trim_memory()
    try:
        enable_real_time_scheduling()
    except OSError as error:
        warnings.append(f"no real-time scheduling ({error.strerror}): advertisements may be late on a busy host")
    # Lock pages on first access. Locking all mapped pages would double the memory use.
    flags = _MCL_CURRENT | _MCL_FUTURE | _MCL_ONFAULT
    libc = ctypes.CDLL(None, use_errno=True)
    if libc.mlockall(flags) != 0:
        warnings.append(
            f"memory not locked ({os.strerror(ctypes.get_errno())}): advertisements may be late under memory pressure"
        )
    return warnings


def trim_memory() -> None:
    """Free the memory that only startup needed, and hide the remaining objects from the garbage collector."""
    gc.collect()
    gc.freeze()
    # The collector must stay enabled, because pyroute2's messages are reference cycles. It schedules full collections
    # by the number of objects that the last one saw, so run one that sees none. They then stay frequent and short.
    gc.collect()
    ctypes.CDLL(None).malloc_trim(0)
    drop_file_pages()


def drop_file_pages() -> None:
    """Drop the resident pages of the executable and libraries. Most are used once, and the rest fault back in."""
    madvise = ctypes.CDLL(None).madvise
    madvise.argtypes = (ctypes.c_void_p, ctypes.c_size_t, ctypes.c_int)
    mapping: range | None = None
    # For each mapping, smaps has a header that starts with "START-END", and then lines such as "Anonymous: 0 kB".
    with open("/proc/self/smaps", encoding="utf-8", errors="replace") as smaps:
        for line in smaps:
            fields = line.split(None, 5)
            is_header = "-" in fields[0]
            if is_header:
                mapping = _read_only_file_mapping(fields)
                continue
            # Skip mappings with anonymous pages: modified pages, even by the loader, cannot be read from the file.
            is_unmodified = fields[:2] == ["Anonymous:", "0"]
            if mapping is not None and is_unmodified:
                # The first advice fails for locked memory, and the second one needs Linux 5.18.
                for advice in (_MADV_DONTNEED, _MADV_DONTNEED_LOCKED):
                    madvise(mapping.start, len(mapping), advice)


def _read_only_file_mapping(header_fields: list[str]) -> range | None:
    """Return the memory addresses in a header of smaps, or None if the mapping is writable or is not of a file."""
    if len(header_fields) != 6:
        return None
    addresses, permissions, _offset, _device, _inode, path = header_fields
    if not path.startswith("/") or "w" in permissions:
        return None
    start, end = addresses.split("-")
    return range(int(start, 16), int(end, 16))


def enable_real_time_scheduling() -> None:
    """Enable real-time scheduling for this thread, but not for its children. Raises OSError if it is denied."""
    os.sched_setscheduler(0, os.SCHED_FIFO | os.SCHED_RESET_ON_FORK, os.sched_param(_REAL_TIME_PRIORITY))


def spawn(argv: Sequence[str], file_actions: Sequence[tuple[Any, ...]] = ()) -> int:
    """Start a process with an empty PATH and the highest normal priority, and return its PID. Raises OSError."""
    posix_spawn = partial(os.posix_spawn, argv[0], list(argv), {"PATH": ""}, file_actions=list(file_actions))
    policy = os.sched_getscheduler(0) & ~os.SCHED_RESET_ON_FORK
    if policy != os.SCHED_FIFO:
        return posix_spawn()

    # posix_spawn blocks until the child has run as far as exec, which a busy host would delay. So clear
    # SCHED_RESET_ON_FORK for a moment, to let the child start with real-time scheduling.
    os.sched_setscheduler(0, os.SCHED_FIFO, os.sched_param(_REAL_TIME_PRIORITY))
    try:
        child_pid = posix_spawn(scheduler=(os.SCHED_FIFO, os.sched_param(1)))
    finally:
        enable_real_time_scheduling()

    # The child has reached exec, and continues with normal scheduling.
    with contextlib.suppress(OSError):
        os.sched_setscheduler(child_pid, os.SCHED_OTHER, os.sched_param(0))
        os.setpriority(os.PRIO_PROCESS, child_pid, _HIGHEST_NICE_PRIORITY)
    return child_pid


def notify(message: str) -> None:
    """Send a message to systemd (sd_notify(3)). Do nothing if the process does not run under systemd."""
    path = os.environ.get("NOTIFY_SOCKET", "")
    if not path:
        return
    # A leading "@" stands for the abstract socket namespace.
    address = "\0" + path[1:] if path.startswith("@") else path
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM | socket.SOCK_CLOEXEC) as unix:
        unix.setblocking(False)  # noqa: FBT003
        try:
            unix.sendto(message.encode(), address)
        except OSError as error:
            log_warning(f"cannot send {message!r} to systemd: {error.strerror}")


def watchdog_interval() -> float | None:
    """Return the seconds between watchdog pings, a third of systemd's timeout, or None if there is no watchdog."""
    timeout_us = os.environ.get("WATCHDOG_USEC", "")
    pid = str(os.getpid())
    watches_this_process = os.environ.get("WATCHDOG_PID", pid) == pid
    if not timeout_us.isdecimal() or not watches_this_process:
        return None
    return int(timeout_us) / 1_000_000 / 3


class Signals:
    """Delivers SIGTERM, SIGINT and SIGHUP as bytes on `fileno`, so that a signal never interrupts running code."""

    def __init__(self) -> None:
        self._reader, self._writer = socket.socketpair()
        for end in (self._reader, self._writer):
            end.setblocking(False)  # noqa: FBT003
        signal.set_wakeup_fd(self._writer.fileno(), warn_on_full_buffer=False)
        for number in (signal.SIGTERM, signal.SIGINT, signal.SIGHUP):
            signal.signal(number, lambda *_: None)

    def fileno(self) -> int:
        return self._reader.fileno()

    def read(self) -> set[int]:
        """Return the numbers of the signals received since the last call."""
        return set(self._reader.recv(256))
