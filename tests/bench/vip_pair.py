"""Two hosts that run the same VRRP daemon, and a client that measures what happens to the virtual IP."""

import contextlib
import json
import os
import shutil
import signal
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from pathlib import Path

from tests.bench.pinger import Pinger
from tests.support.netns.address_monitor import dual_holder_seconds, start_monitor
from tests.support.netns.hosts import VIP, Host, Lab, wait_for
from tests.support.netns.switch import AdvertisementSniffer, Link
from tests.support.netns.traffic import serve, traffic

KEY = {"id": 1, "secret": "000102030405060708090a0b0c0d0e0f101112131415161718191a1b1c1d1e1f"}
AUTH = {"mode": "enforce", "keys": [KEY], "send_key_id": 1}
BUSY = 8
TIMEOUT = 60.0


@dataclass(frozen=True)
class Daemon:
    """A VRRP daemon. `start(host, priority, interval_ms)` starts it with preemption disabled."""

    name: str
    start: Callable[[Host, int, int], object]


OURS = Daemon("kubefort-vip", lambda host, priority, ms: host.vip(priority=priority, interval_ms=ms, auth=AUTH))
PEER = Daemon(
    "keepalived",
    lambda host, priority, ms: host.keepalived(extra="  nopreempt\n", priority=priority, advert_int=ms / 1000),
)


class Pair:
    """A context manager for two hosts with priorities 254 and 253, as close together as planned moves require."""

    def __init__(self, daemon: Daemon, interval_ms: int) -> None:
        self.daemon, self.interval_ms = daemon, interval_ms
        self._directory = tempfile.TemporaryDirectory()
        self._open = contextlib.ExitStack()

    def __enter__(self) -> Pair:
        with self._open:
            self._begin()
            self._open = self._open.pop_all()
        return self

    def _begin(self) -> None:
        self.lab = Lab(Path(self._directory.name))
        self._open.callback(self._directory.cleanup)
        self._open.callback(self.lab.close)
        self.hosts = (self.lab.host(), self.lab.host())
        self.client = self.lab.host()
        self._holding = {host.number: start_monitor(host) for host in self.hosts}
        for holding in self._holding.values():
            self._open.callback(holding.close)
        self._start(self.hosts[0])
        self.until(lambda: self.holds(self.hosts[0]), "the first host takes the address")
        self._start(self.hosts[1])
        self.pinger = Pinger(self.client, VIP)
        self._open.callback(self.pinger.close)
        self._adverts = AdvertisementSniffer(self.client)
        self._open.callback(self._adverts.close)
        self._links = {host.number: Link(self.lab.switch, host) for host in self.hosts}
        for link in self._links.values():
            self._open.callback(link.close)
        self.settle()

    def __exit__(self, *_: object) -> None:
        self._open.close()

    def _start(self, host: Host) -> None:
        self.daemon.start(host, 255 - host.number, self.interval_ms)

    def until(self, condition: Callable[[], object], what: str) -> None:
        wait_for(condition, f"{self.daemon.name}, adverts every {self.interval_ms} ms: {what}", TIMEOUT)

    def holds(self, host: Host) -> bool:
        return self._holding[host.number].holds()

    def roles(self) -> tuple[Host, Host]:
        """Return (holder, backup)."""
        one, other = self.hosts
        self.until(lambda: self.holds(one) != self.holds(other), "exactly one holder")
        return (one, other) if self.holds(one) else (other, one)

    def settle(self) -> None:
        """Wait until a restarted host has received an advertisement and the client gets replies."""
        time.sleep(0.8 + 1.5 * self.interval_ms / 1000)
        self.roles()
        self.until(self.pinger.answered, "the client is answered")

    def _outage(self, event: Callable[[], object], phase: float) -> float:
        """Trigger a failover and return the outage in milliseconds.

        The event occurs `phase` of an interval after an advertisement. Both daemons get the same phases, so luck does
        not favour either.
        """
        active, other = self.roles()
        interval = self.interval_ms / 1000
        moment = self._adverts.next(active.address, 3 * interval) + phase * interval
        time.sleep(max(0.0, moment - time.monotonic()))
        since = time.monotonic()
        event()
        self.until(lambda: self.holds(other), "the other takes over")
        self.until(self.pinger.answered, "the client is answered by the other")
        time.sleep(0.1)
        return self.pinger.longest(since) * 1000

    def cut(self, phase: float) -> float:
        """Cut the holder's link and return the outage in milliseconds."""
        link = self._links[self.roles()[0].number]
        outage = self._outage(lambda: link.set(plugged=False), phase)
        link.set(plugged=True)
        self.settle()
        return outage

    def stop(self, phase: float) -> float:
        """Stop the holder with SIGTERM and return the outage in milliseconds."""
        active = self.roles()[0]
        process = active.process
        assert process is not None
        outage = self._outage(lambda: os.kill(process.pid, signal.SIGTERM), phase)
        process.wait(TIMEOUT)
        self._start(active)
        self.settle()
        return outage

    def two_holders(self, number: int, limit: float) -> float:
        """Signal the holder's process group; return the milliseconds with two holders, waiting at most `limit` s."""
        active, other = self.roles()
        since = time.time()
        active.kill(number)
        self.until(lambda: self.holds(other), "the other takes over")
        with contextlib.suppress(AssertionError):
            wait_for(lambda: not self.holds(active), "", limit)
        result = dual_holder_seconds(self._holding[active.number], self._holding[other.number], since) * 1000
        if number == signal.SIGSTOP:
            active.kill(signal.SIGCONT)
        else:
            self._start(active)
        self.settle()
        return result

    def hand_over(self) -> float:
        """Return how many requests fail and connections break during a planned move under traffic.

        keepalived has no command for a move, so it gets SIGTERM, which moves the address fastest.
        """
        for host in self.hosts:
            if host.server is None:
                serve(host)
        active, other = self.roles()
        process = active.process
        assert process is not None
        running = traffic(self.client, VIP)
        time.sleep(0.5)
        if self.daemon is OURS:
            assert active.ask("move", to=other.address)["ok"]
        else:
            os.kill(process.pid, signal.SIGTERM)
        self.until(lambda: self.holds(other) and not self.holds(active), "the other takes over")
        time.sleep(0.5)
        report = json.loads(running.communicate("\n", timeout=TIMEOUT)[0])
        if self.daemon is not OURS:
            process.wait(TIMEOUT)
            self._start(active)
            self.settle()
        failed = sum(error.startswith("request") for error in report["errors"])
        return float(
            failed + sum(one != another for one, another in zip(report["before"], report["after"], strict=True))
        )

    def used(self) -> tuple[float, float]:
        """Return the RSS in MB and the CPU seconds so far of all processes of the holder's daemon."""
        process = self.roles()[0].process
        assert process is not None
        members = [pid for pid in map(int, filter(str.isdigit, os.listdir("/proc"))) if _group(pid) == process.pid]
        return sum(map(_resident, members)), sum(map(_cpu, members))

    def takeovers(self, since: float) -> list[float]:
        """Return the times at which a host took the address, in seconds since the epoch."""
        return [at for holding in self._holding.values() for at, has in holding.changes() if has and at >= since]


def _group(pid: int) -> int:
    try:
        return int(Path(f"/proc/{pid}/stat").read_text().rpartition(") ")[2].split()[2])
    except OSError, IndexError:
        return 0


def _cpu(pid: int) -> float:
    """Return the CPU seconds that a process has used."""
    return int(Path(f"/proc/{pid}/schedstat").read_text().split()[0]) / 1e9


def _resident(pid: int) -> float:
    lines = Path(f"/proc/{pid}/status").read_text().splitlines()
    # A zombie process has no VmRSS.
    return next((int(line.split()[1]) / 1024 for line in lines if line.startswith("VmRSS")), 0.0)


@contextlib.contextmanager
def busy(loops: int) -> Iterator[None]:
    """Run `loops` busy-looping processes."""
    processes = [subprocess.Popen([sys.executable, "-c", "while True: pass"]) for _ in range(loops)]
    try:
        yield
    finally:
        for process in processes:
            process.kill()
            process.wait()


def missing_tools() -> str:
    """Return a message that names the missing tools, or "" if all are installed."""
    missing = [name for name in ("ip", "keepalived") if shutil.which(name) is None]
    return f"not installed: {', '.join(missing)} (make apt-test)" if missing else ""
