"""Ping the virtual IP every millisecond and record gaps in the replies, which come from the kernel."""

import contextlib
import gc
import json
import os
import select
import socket
import struct
import subprocess
import sys
import time

from tests.support.netns.hosts import Host
from tests.support.paths import REPOSITORY

PERIOD = 0.001
MIN_GAP_S = 0.002
SCRIPT = "from tests.bench.pinger import main; main()"


class Pinger:
    """Runs `main` in a host's namespace. Times are CLOCK_MONOTONIC, the same in every process."""

    def __init__(self, host: Host, target: str) -> None:
        self._process = subprocess.Popen(
            ["ip", "netns", "exec", host.namespace, sys.executable, "-c", SCRIPT, target],
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            text=True,
            cwd=REPOSITORY,
        )

    def gaps(self) -> tuple[list[tuple[float, float]], float]:
        """Return the gaps so far as (last reply before, first reply after), and the time of the latest reply."""
        assert self._process.stdin is not None
        assert self._process.stdout is not None
        self._process.stdin.write("gaps\n")
        self._process.stdin.flush()
        report = json.loads(self._process.stdout.readline())
        return [(start, end) for start, end in report["gaps"]], report["last"]

    def answered(self) -> bool:
        """Return whether a reply arrived in the last 50 ms."""
        return time.monotonic() - self.gaps()[1] < 0.05

    def longest(self, since: float) -> float:
        """Return the longest gap that ended after `since`, in seconds, or PERIOD if there was none."""
        return max((end - start for start, end in self.gaps()[0] if end > since), default=PERIOD)

    def close(self) -> None:
        self._process.kill()
        self._process.wait()


def main() -> None:
    """Run in the child process: send pings, and answer each line on stdin with one line of JSON."""
    gc.disable()
    with contextlib.suppress(OSError):
        os.sched_setscheduler(0, os.SCHED_FIFO, os.sched_param(10))
    echo = socket.socket(socket.AF_INET, socket.SOCK_RAW, socket.IPPROTO_ICMP)
    echo.connect((sys.argv[1], 0))
    echo.setblocking(False)
    gaps: list[tuple[float, float]] = []
    last, next_send = time.monotonic(), time.monotonic()
    while True:
        ready = select.select([echo.fileno(), 0], [], [], max(0.0, next_send - time.monotonic()))[0]
        now = time.monotonic()
        if echo.fileno() in ready:
            with contextlib.suppress(OSError):
                while True:
                    if echo.recv(256)[20] == 0:
                        if now - last >= MIN_GAP_S:
                            gaps.append((last, now))
                        last = now
        if now >= next_send:
            next_send = max(next_send + PERIOD, now)
            with contextlib.suppress(OSError):
                echo.send(_request(os.getpid() & 0xFFFF))
        if 0 in ready:
            if not os.read(0, 100):
                return
            print(json.dumps({"gaps": gaps, "last": last}), flush=True)


def _request(identifier: int) -> bytes:
    total = 0x0800 + identifier
    checksum = ~(total + (total >> 16)) & 0xFFFF
    return struct.pack("!BBHHH", 8, 0, checksum, identifier, 0)
