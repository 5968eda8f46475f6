"""Clients that note when they were answered: one new connection a try, every 50 ms."""

from __future__ import annotations

import http.client
import itertools
import ssl
import threading
import time
from pathlib import Path

from tests.lab import Host
from tests.support.cluster import health_poller

HEALTH = {
    "etcd": "http://127.0.0.1:2381/health",
    "kube-apiserver": "https://127.0.0.1:6443/readyz",
    "kube-controller-manager": "https://127.0.0.1:10257/healthz",
    "kube-scheduler": "https://127.0.0.1:10259/healthz",
}
"""Component → where it says on its own host whether it is healthy, in every run mode and with kubeadm."""


class Answers:
    """When somebody answered: times are time.monotonic(), in seconds."""

    def __init__(self, whose: str) -> None:
        self.whose = whose
        self.answers: list[float] = []

    def longest_gap(self, since: float = 0.0) -> float:
        """Seconds between the two answers after `since` that lie farthest apart."""
        times = [t for t in self.answers if t >= since]
        return max((b - a for a, b in itertools.pairwise(times)), default=float("inf"))

    def wait_answer(self, since: float, timeout: float) -> float:
        """The first answer at or after `since`; raises TimeoutError."""
        deadline = time.monotonic() + timeout
        while time.monotonic() < deadline:
            late = [t for t in self.answers if t >= since]
            if late:
                return late[0]
            time.sleep(0.05)
        raise TimeoutError(f"{self.whose}: no answer within {timeout:.0f} s")


class Health:
    """Components of a host that are asked for their health there, since most of them listen on loopback only."""

    def __init__(self, host: Host, *components: str) -> None:
        self._host = host
        self.of = {name: Answers(f"{name} of {host.name}") for name in components or HEALTH}

    def __enter__(self) -> Health:
        wanted = (f"{name}={HEALTH[name]}" for name in self.of)
        self._process = self._host.popen("python3", "-IBSc", Path(health_poller.__file__).read_text(), *wanted)
        self._thread = threading.Thread(target=self._read, daemon=True)
        self._thread.start()
        return self

    def __exit__(self, *_: object) -> None:
        self._process.kill()
        self._process.wait(10)

    def _read(self) -> None:
        assert self._process.stdout is not None
        for line in self._process.stdout:
            name, _, moment = line.decode().partition(" ")
            if name not in self.of:
                raise RuntimeError(f"{self._host.name} cannot ask its components: {line.decode()}")
            self.of[name].answers.append(float(moment))


class Probe(Answers):
    """Ask https://address:6443/readyz from the machine until stopped.

    A hung try is given up after `timeout` seconds; what counts is the longest time between two answers.
    """

    def __init__(self, address: str, interval: float = 0.05, timeout: float = 0.3) -> None:
        super().__init__(f"https://{address}:6443/readyz")
        self.address, self.interval, self.timeout = address, interval, timeout
        self.failures = 0
        self._stop = threading.Event()
        self._thread = threading.Thread(target=self._ask, daemon=True)

    def __enter__(self) -> Probe:
        self._thread.start()
        return self

    def __exit__(self, *_: object) -> None:
        self._stop.set()
        self._thread.join(10)

    def _ask(self) -> None:
        context = ssl._create_unverified_context()
        while not self._stop.is_set():
            connection = http.client.HTTPSConnection(self.address, 6443, timeout=self.timeout, context=context)
            try:
                connection.request("GET", "/readyz")
                if connection.getresponse().status == 200:
                    self.answers.append(time.monotonic())
                else:
                    self.failures += 1
            except (OSError, http.client.HTTPException):
                self.failures += 1
            finally:
                connection.close()
            self._stop.wait(self.interval)
