"""Detect CPU stalls, such as those of a virtual CPU while the hypervisor runs something else."""

import contextlib
import os
import signal
import subprocess
import sys
import time
from collections.abc import Iterator

from tests.support.pdeathsig import MORTAL

SLEEP_S = 0.002
MIN_STALL_S = 0.010
"""Seconds of oversleeping that count as a stall. Only the machine itself delays the highest priority this long."""


@contextlib.contextmanager
def cpu_stalls() -> Iterator[list[tuple[float, float]]]:
    """Yield a list that, on exit, holds (start, end) of each stall on any CPU, in seconds since the epoch."""
    command = [*MORTAL, sys.executable, "-c"]
    watches = [
        subprocess.Popen([*command, f"from {__name__} import watch; watch({core})"], stdout=subprocess.PIPE, text=True)
        for core in sorted(os.sched_getaffinity(0))
    ]
    found: list[tuple[float, float]] = []
    try:
        for watch in watches:
            assert watch.stdout is not None
            assert watch.stdout.readline(), "cannot start the CPU stall monitor"
        yield found
    finally:
        for watch in watches:
            watch.send_signal(signal.SIGTERM)
            for line in watch.communicate()[0].splitlines():
                begin, end = map(float, line.split())
                found.append((begin, end))
        found.sort()


def watch(core: int) -> None:
    """Print the stalls of one CPU until SIGTERM."""
    os.sched_setaffinity(0, {core})
    os.sched_setscheduler(0, os.SCHED_FIFO, os.sched_param(os.sched_get_priority_max(os.SCHED_FIFO)))
    signal.signal(signal.SIGTERM, lambda *_: sys.exit())
    print("watching", flush=True)
    before = time.time()
    while True:
        time.sleep(SLEEP_S)
        now = time.time()
        if now - before - SLEEP_S >= MIN_STALL_S:
            print(before, now, flush=True)
        before = now
