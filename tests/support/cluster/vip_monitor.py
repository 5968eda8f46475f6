"""Who has the virtual IP, and whether he should: looked at 20 times a second, through power cuts too."""

from __future__ import annotations

import contextlib
import threading
import time

from tests.lab import Host
from tests.support.cluster.operator import Operator
from tests.support.cluster.probe import Probe
from tests.support.netns.address_monitor import MONITOR_COMMAND, AddressMonitor

FIT_FOR = 1.5


class Claims:
    """A context manager. A host is fit while its API server answers; others may have the address where nobody is.

    `longest`: what was wrong (no holder, two holders, unfit holder) → for how many seconds without a break. Clear it
    at will.
    """

    def __init__(self, operator: Operator) -> None:
        self._vip = operator.vip
        self._watches: dict[str, AddressMonitor] = {}
        self._probes = {host.name: Probe(host.address, interval=0.5, timeout=1.0) for host in operator.control_planes}
        self.longest: dict[str, float] = {}
        self._stop = threading.Event()
        self._thread = threading.Thread(target=self._look, daemon=True)
        self._open = contextlib.ExitStack()
        for host in operator.control_planes:
            self.follow(host)

    def __enter__(self) -> Claims:
        for probe in self._probes.values():
            self._open.enter_context(probe)
        self._thread.start()
        return self

    def __exit__(self, *_: object) -> None:
        self._stop.set()
        self._thread.join(10)
        self._open.close()
        for watch in self._watches.values():
            watch.close()

    def follow(self, host: Host) -> None:
        """At the beginning, and after each start of the host. Renewals of the address tell who has it already."""
        before = self._watches.get(host.name)
        self._watches[host.name] = AddressMonitor(host.popen(*MONITOR_COMMAND), self._vip)
        if before is not None:
            before.close()

    def holders(self) -> set[str]:
        return {name for name, watch in self._watches.items() if watch.holds_now}

    def fit(self) -> set[str]:
        """Hosts whose API server was ready a moment ago."""
        since = time.monotonic() - FIT_FOR
        return {name for name, probe in self._probes.items() if probe.answers and probe.answers[-1] > since}

    def _look(self) -> None:
        since: dict[str, float] = {}
        while not self._stop.wait(0.05):
            for watch in [*self._watches.values()]:
                watch.changes()
            now, holders, fit = time.monotonic(), self.holders(), self.fit()
            for what, wrong in (
                ("no holder", not holders),
                ("two holders", len(holders) > 1),
                ("unfit holder", bool(holders and fit) and not holders & fit),
            ):
                if wrong:
                    self.longest[what] = max(self.longest.get(what, 0.0), now - since.setdefault(what, now))
                else:
                    since.pop(what, None)
