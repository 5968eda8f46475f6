"""Record which host holds the virtual IP and when, from the kernel's address events."""

import contextlib
import os
import re
import subprocess
import time
from collections.abc import Iterator
from datetime import datetime

from tests.support.netns.hosts import VIP, Host, Lab, wait_for
from tests.support.pdeathsig import MORTAL

MONITOR_COMMAND = ("ip", "-ts", "-o", "monitor", "address")
MAX_DUAL_HOLDER_S = 2.3
"""The longest allowed time with two holders, in seconds: a 1 s lifetime that the kernel counts in whole seconds, plus
3 advertisement intervals."""

_LINE = re.compile(r"\[(\S+)\] (Deleted )?\d+: (?!lo\b)\S+\s+inet (\S+)/")


def start_monitor(host: Host) -> AddressMonitor:
    """Start to monitor a host that is a network namespace."""
    inside = ("ip", "netns", "exec", host.namespace)
    return AddressMonitor(subprocess.Popen([*MORTAL, *inside, *MONITOR_COMMAND], stdout=subprocess.PIPE))


class AddressMonitor:
    """Parses the output of MONITOR_COMMAND on one host. All times are Unix times in seconds."""

    def __init__(self, process: subprocess.Popen[bytes], address: str = VIP) -> None:
        self._process, self._address = process, address
        assert self._process.stdout is not None
        self._pipe = self._process.stdout.fileno()
        os.set_blocking(self._pipe, False)
        self._rest = b""
        self._changes: list[tuple[float, bool]] = []

    def changes(self) -> list[tuple[float, bool]]:
        """Return the times at which the host gained (True) or lost (False) the address. Renewals are ignored."""
        while True:
            try:
                data = os.read(self._pipe, 65536)
            except BlockingIOError:
                break
            if not data:
                self._change(time.time(), has=False)  # The host is down.
                break
            *lines, self._rest = (self._rest + data).split(b"\n")
            for line in lines:
                self._note(line.decode(errors="replace"))
        return self._changes

    def _note(self, line: str) -> None:
        found = _LINE.match(line)
        if found is not None and found[3] == self._address:
            self._change(datetime.fromisoformat(found[1]).timestamp(), has=found[2] is None)

    def _change(self, at: float, *, has: bool) -> None:
        if has != self.holds_now:
            self._changes.append((at, has))

    @property
    def holds_now(self) -> bool:
        return bool(self._changes) and self._changes[-1][1]

    def holds(self) -> bool:
        """Return whether the host holds the address now."""
        self.changes()
        return self.holds_now

    def spans(self, since: float) -> list[tuple[float, float]]:
        """Return the (start, end) periods after `since` in which the host held the address."""
        result, start = [], None
        for at, has in [*self.changes(), (time.time(), False)]:
            if has:
                start = at
            elif start is not None and at > since:
                result.append((max(start, since), at))
                start = None
        return result

    def mark_held(self) -> None:
        """Record that the host already held the address when monitoring started."""
        self._changes.insert(0, (0.0, True))

    def close(self) -> None:
        self._process.kill()
        self._process.wait()


def dual_holder_seconds(one: AddressMonitor, other: AddressMonitor, since: float) -> float:
    """Return the seconds after `since` in which both hosts held the address."""
    pairs = [(a, b) for a in one.spans(since) for b in other.spans(since)]
    return sum(max(0.0, min(a[1], b[1]) - max(a[0], b[0])) for a, b in pairs)


def no_holder_seconds(monitors: list[AddressMonitor], since: float) -> float:
    """Return the seconds between `since` and now in which no host held the address."""
    end, covered, at = time.time(), 0.0, since
    for start, stop in sorted(span for start_monitor in monitors for span in start_monitor.spans(since)):
        covered += max(0.0, stop - max(start, at))
        at = max(at, stop)
    return max(0.0, end - since - covered)


@contextlib.contextmanager
def measured(lab: Lab, fault: str, holders: int = 1) -> Iterator[None]:
    """Monitor the first two hosts during a fault, and assert that exactly one of them holds the VIP afterwards.

    `holders` is the number of hosts that hold the VIP at the start: the first host, or both.
    """
    monitors = [start_monitor(host) for host in lab.hosts[:2]]
    for each in monitors[:holders]:
        each.mark_held()
    # Let the monitors start, or they would miss the first events.
    time.sleep(0.3)
    since = time.time()
    try:
        yield
        wait_for(
            lambda: (
                len(lab.holders()) == 1
                and sorted(host.status()["state"] for host in lab.hosts[:2]) == ["active", "backup"]
            ),
            f"one holder after: {fault}",
        )
        # Wait for the kernel's last events to arrive.
        time.sleep(0.2)
        no_holder, both = no_holder_seconds(monitors, since), dual_holder_seconds(monitors[0], monitors[1], since)
        print(f"\n{fault}: {no_holder * 1000:.0f} ms without holder, {both * 1000:.0f} ms with two")
        assert both <= MAX_DUAL_HOLDER_S, f"{both} s with two holders"
    finally:
        for each in monitors:
            each.close()
