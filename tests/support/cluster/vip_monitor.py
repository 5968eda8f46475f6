"""Check 20 times per second which hosts hold the virtual IP and whether they should, also across power cuts."""

import contextlib
import threading
import time

from tests.lab import Host
from tests.support.cluster.operator import Operator
from tests.support.cluster.probe import Probe
from tests.support.netns.address_monitor import MONITOR_COMMAND, AddressMonitor

HEALTHY_FOR_S = 1.5


class HolderMonitor:
    """A context manager that records how long the virtual IP is in a bad state.

    A host is healthy while its API server answers. An unhealthy host may hold the address only if no host is healthy.

    Attributes:
        longest: "no holder", "two holders" or "unhealthy holder" → the longest continuous time in that state, in
            seconds. Callers may clear it.
    """

    def __init__(self, operator: Operator) -> None:
        self._vip = operator.vip
        self._watches: dict[str, AddressMonitor] = {}
        self._probes = {host.name: Probe(host.address, interval=0.5, timeout=1.0) for host in operator.control_planes}
        self.longest: dict[str, float] = {}
        self._stop = threading.Event()
        self._thread = threading.Thread(target=self._poll, daemon=True)
        self._open = contextlib.ExitStack()
        for host in operator.control_planes:
            self.follow(host)

    def __enter__(self) -> HolderMonitor:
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
        """Start monitoring a host; call again after each boot. Address renewals reveal an existing holder."""
        before = self._watches.get(host.name)
        self._watches[host.name] = AddressMonitor(host.popen(*MONITOR_COMMAND), self._vip)
        if before is not None:
            before.close()

    def holders(self) -> set[str]:
        return {name for name, watch in self._watches.items() if watch.holds_now}

    def healthy(self) -> set[str]:
        """Return the hosts whose API server was ready within the last HEALTHY_FOR_S seconds."""
        since = time.monotonic() - HEALTHY_FOR_S
        return {name for name, probe in self._probes.items() if probe.answers and probe.answers[-1] > since}

    def _poll(self) -> None:
        since: dict[str, float] = {}
        while not self._stop.wait(0.05):
            for watch in [*self._watches.values()]:
                watch.changes()
            now, holders, healthy = time.monotonic(), self.holders(), self.healthy()
            for what, wrong in (
                ("no holder", not holders),
                ("two holders", len(holders) > 1),
                ("unhealthy holder", bool(holders and healthy) and not holders & healthy),
            ):
                if wrong:
                    self.longest[what] = max(self.longest.get(what, 0.0), now - since.setdefault(what, now))
                else:
                    since.pop(what, None)
