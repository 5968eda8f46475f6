"""Who has the virtual IP when: the kernel's own reports of addresses put on and taken off."""

from __future__ import annotations

import contextlib
import os
import re
import subprocess
import time
from collections.abc import Iterator
from datetime import datetime

from tests.support.netns.hosts import VIP, Host, Lab, wait_for
from tests.support.pdeathsig import MORTAL

WATCH = ("ip", "-ts", "-o", "monitor", "address")
BOTH_AT_MOST = 2.3
"""Seconds: the kernel takes an unrenewed address away after its lifetime (1 s, counted in whole seconds), 3 adverts."""

_LINE = re.compile(r"\[(\S+)\] (Deleted )?\d+: (?!lo\b)\S+\s+inet (\S+)/")


def watch(host: Host) -> Holding:
    """Of a host that is a network namespace."""
    inside = ("ip", "netns", "exec", host.namespace)
    return Holding(subprocess.Popen([*MORTAL, *inside, *WATCH], stdout=subprocess.PIPE))


class Holding:
    """Watches one host, by WATCH running there; times are seconds since 1970."""

    def __init__(self, process: subprocess.Popen[bytes], address: str = VIP) -> None:
        self._process, self._address = process, address
        assert self._process.stdout is not None
        self._pipe = self._process.stdout.fileno()
        os.set_blocking(self._pipe, False)
        self._rest = b""
        self._changes: list[tuple[float, bool]] = []

    def changes(self) -> list[tuple[float, bool]]:
        """When it was taken (True) and lost (False); renewals are none."""
        while True:
            try:
                data = os.read(self._pipe, 65536)
            except BlockingIOError:
                break
            if not data:
                self._change(time.time(), has=False)  # the host is dead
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
        """Whether it has it now."""
        self.changes()
        return self.holds_now

    def spans(self, since: float) -> list[tuple[float, float]]:
        """When it had it, from `since` on."""
        result, begun = [], None
        for at, has in [*self.changes(), (time.time(), False)]:
            if has:
                begun = at
            elif begun is not None and at > since:
                result.append((max(begun, since), at))
                begun = None
        return result

    def held(self) -> None:
        """For a watch that begins when the host has the address already."""
        self._changes.insert(0, (0.0, True))

    def close(self) -> None:
        self._process.kill()
        self._process.wait()


def together(one: Holding, other: Holding, since: float) -> float:
    """Seconds in which both had it."""
    pairs = [(a, b) for a in one.spans(since) for b in other.spans(since)]
    return sum(max(0.0, min(a[1], b[1]) - max(a[0], b[0])) for a, b in pairs)


def without(watches: list[Holding], since: float) -> float:
    """Seconds in which none had it, till now."""
    end, covered, at = time.time(), 0.0, since
    for start, stop in sorted(span for watch in watches for span in watch.spans(since)):
        covered += max(0.0, stop - max(start, at))
        at = max(at, stop)
    return max(0.0, end - since - covered)


@contextlib.contextmanager
def measured(lab: Lab, fault: str, holders: int = 1) -> Iterator[None]:
    """What happens to the address, which the first host holds, or both of them: in the end there is one holder."""
    watches = [watch(host) for host in lab.hosts[:2]]
    for each in watches[:holders]:
        each.held()
    # One that is not there yet when something happens would miss it.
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
        # What the kernel told last is read as well.
        time.sleep(0.2)
        nobody, both = without(watches, since), together(watches[0], watches[1], since)
        print(f"\n{fault}: {nobody * 1000:.0f} ms without holder, {both * 1000:.0f} ms with two")
        assert both <= BOTH_AT_MOST, f"{both} s with two holders"
    finally:
        for each in watches:
            each.close()
