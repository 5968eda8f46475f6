"""Moments in which a processor stood still for everybody, as a virtual one does when its host runs something else."""

from __future__ import annotations

import contextlib
import os
import signal
import subprocess
import sys
import time
from collections.abc import Iterator

from tests.support.pdeathsig import MORTAL

NAP = 0.002
NOTED = 0.010
"""Seconds that a nap lasted too long. Nothing but the machine itself keeps the highest priority waiting so long."""


@contextlib.contextmanager
def standstills() -> Iterator[list[tuple[float, float]]]:
    """Of all processors: from when to when, in seconds since 1970. Filled in at the end."""
    program = [*MORTAL, sys.executable, "-c"]
    watches = [
        subprocess.Popen([*program, f"from {__name__} import watch; watch({core})"], stdout=subprocess.PIPE, text=True)
        for core in sorted(os.sched_getaffinity(0))
    ]
    found: list[tuple[float, float]] = []
    try:
        for watch in watches:
            assert watch.stdout is not None
            assert watch.stdout.readline(), "standstills cannot be watched"
        yield found
    finally:
        for watch in watches:
            watch.send_signal(signal.SIGTERM)
            for line in watch.communicate()[0].splitlines():
                begin, end = map(float, line.split())
                found.append((begin, end))
        found.sort()


def watch(core: int) -> None:
    """Of one processor, until it is told to end."""
    os.sched_setaffinity(0, {core})
    os.sched_setscheduler(0, os.SCHED_FIFO, os.sched_param(os.sched_get_priority_max(os.SCHED_FIFO)))
    signal.signal(signal.SIGTERM, lambda *_: sys.exit())
    print("watching", flush=True)
    before = time.time()
    while True:
        time.sleep(NAP)
        now = time.time()
        if now - before - NAP >= NOTED:
            print(before, now, flush=True)
        before = now
