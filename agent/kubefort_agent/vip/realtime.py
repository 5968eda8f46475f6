"""Keep the event loop on time and notify systemd. If the host denies a feature, warn and continue without it."""

from __future__ import annotations

import contextlib
import ctypes
import gc
import os
import signal
import socket
import sys
import time
from collections.abc import Sequence
from functools import partial
from typing import Any

_MCL_CURRENT = 1
_MCL_FUTURE = 2
_MCL_ONFAULT = 4
_MADV_DONTNEED = 4
_MADV_DONTNEED_LOCKED = 24
_PRIORITY = 50


def monotonic() -> float:
    """Return a time in seconds that never jumps and keeps counting while the host is suspended."""
    return time.clock_gettime(time.CLOCK_BOOTTIME)


def file_stamp(path: os.PathLike[str]) -> tuple[int, int]:
    """Return a value that changes when the file is written or replaced, or (0, 0) if it does not exist."""
    try:
        stat = os.stat(path)
    except OSError:
        return (0, 0)
    return (stat.st_mtime_ns, stat.st_ino)


def log(level: int, message: str) -> None:
    """Log one line for journald at a syslog level (3 error, 4 warning, 6 info). structlog would add 8 MB."""
    prefix = f"<{level}>" if "JOURNAL_STREAM" in os.environ else ""
    print(f"{prefix}{message}", file=sys.stderr, flush=True)


def enter() -> list[str]:
    """Enable real-time scheduling and lock memory. Return a warning for each denied feature."""
    denied = []
    # Free memory before locking it.
    trim_memory()
    try:
        schedule()
    except OSError as error:
        denied.append(f"no real-time scheduling ({error.strerror}): advertisements may be late on a busy host")
    # Lock pages on first access. Locking all mapped pages would double the memory use.
    flags = _MCL_CURRENT | _MCL_FUTURE | _MCL_ONFAULT
    libc = ctypes.CDLL(None, use_errno=True)
    if libc.mlockall(flags) != 0:
        denied.append(
            f"memory not locked ({os.strerror(ctypes.get_errno())}): advertisements may be late under memory pressure"
        )
    return denied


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
    advise = ctypes.CDLL(None).madvise
    advise.argtypes = (ctypes.c_void_p, ctypes.c_size_t, ctypes.c_int)
    start = end = 0
    with open("/proc/self/smaps", encoding="utf-8", errors="replace") as maps:
        for line in maps:
            fields = line.split(None, 5)
            if "-" in fields[0]:
                droppable = len(fields) == 6 and fields[5].startswith("/") and "w" not in fields[1]
                start, end = (int(number, 16) for number in fields[0].split("-")) if droppable else (0, 0)
            elif line.startswith("Anonymous:") and end and fields[1] == "0":
                # Skip mappings with anonymous pages: modified pages, even by the loader, cannot be read from the file.
                for advice in _MADV_DONTNEED, _MADV_DONTNEED_LOCKED:
                    advise(start, end - start, advice)


def schedule() -> None:
    """Enable real-time scheduling for this thread, but not for its children. Raises OSError if it is denied."""
    os.sched_setscheduler(0, os.SCHED_FIFO | os.SCHED_RESET_ON_FORK, os.sched_param(_PRIORITY))


def spawn(argv: Sequence[str], file_actions: Sequence[tuple[Any, ...]] = ()) -> int:
    """Start a process with an empty PATH and the highest normal priority, and return its PID. Raises OSError.

    posix_spawn blocks until the child has run as far as exec. A busy host delays that without real-time scheduling.
    """
    start = partial(os.posix_spawn, argv[0], list(argv), {"PATH": ""}, file_actions=list(file_actions))
    if os.sched_getscheduler(0) & ~os.SCHED_RESET_ON_FORK != os.SCHED_FIFO:
        return start()
    os.sched_setscheduler(0, os.SCHED_FIFO, os.sched_param(_PRIORITY))
    try:
        child = start(scheduler=(os.SCHED_FIFO, os.sched_param(1)))
    finally:
        schedule()
    with contextlib.suppress(OSError):
        os.sched_setscheduler(child, os.SCHED_OTHER, os.sched_param(0))
        os.setpriority(os.PRIO_PROCESS, child, -20)
    return child


def notify(message: str) -> None:
    """Send a message to systemd (sd_notify(3)). Do nothing if the process does not run under systemd."""
    path = os.environ.get("NOTIFY_SOCKET", "")
    if not path:
        return
    address = "\0" + path[1:] if path.startswith("@") else path
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM | socket.SOCK_CLOEXEC) as unix:
        unix.setblocking(False)
        try:
            unix.sendto(message.encode(), address)
        except OSError as error:
            log(4, f"cannot send {message!r} to systemd: {error.strerror}")


def watchdog_interval() -> float | None:
    """Return the seconds between watchdog pings, a third of systemd's timeout, or None if there is no watchdog."""
    allowed = os.environ.get("WATCHDOG_USEC", "")
    mine = os.environ.get("WATCHDOG_PID", str(os.getpid())) == str(os.getpid())
    return int(allowed) / 3e6 if allowed.isdecimal() and mine else None


class Signals:
    """Delivers SIGTERM, SIGINT and SIGHUP as bytes on `fileno`, so that a signal never interrupts running code."""

    def __init__(self) -> None:
        self._out, self._in = socket.socketpair()
        for end in (self._out, self._in):
            end.setblocking(False)
        signal.set_wakeup_fd(self._in.fileno(), warn_on_full_buffer=False)
        for number in (signal.SIGTERM, signal.SIGINT, signal.SIGHUP):
            signal.signal(number, lambda *_: None)

    def fileno(self) -> int:
        return self._out.fileno()

    def read(self) -> set[int]:
        """Return the numbers of the signals received since the last call."""
        return set(self._out.recv(256))
