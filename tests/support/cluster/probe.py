"""Probes that record when an endpoint answers. Each attempt opens a new connection, every 50 ms by default."""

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
"""Component → its local health endpoint, which is the same in every run mode and with kubeadm."""


class Answers:
    """The times at which an endpoint answered, as time.monotonic() values."""

    def __init__(self, endpoint: str) -> None:
        self.endpoint = endpoint
        self.answers: list[float] = []

    def longest_gap(self, since: float = 0.0) -> float:
        """Return the longest interval between two consecutive answers after `since`, in seconds."""
        times = [t for t in self.answers if t >= since]
        return max((b - a for a, b in itertools.pairwise(times)), default=float("inf"))

    def wait_answer(self, since: float, timeout: float) -> float:
        """Wait for the first answer at or after `since` and return its time. Raise TimeoutError if none comes."""
        deadline = time.monotonic() + timeout
        while time.monotonic() < deadline:
            times = [t for t in self.answers if t >= since]
            if times:
                return times[0]
            time.sleep(0.05)
        raise TimeoutError(f"{self.endpoint}: no answer within {timeout:.0f} s")


class Health:
    """Polls the health of components from their own host, because most listen only on loopback."""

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
                raise RuntimeError(f"{self._host.name} cannot poll its components: {line.decode()}")
            self.of[name].answers.append(float(moment))


class Probe(Answers):
    """Polls https://address:6443/readyz from the local machine while the context is active.

    Each attempt times out after `timeout` seconds.
    """

    def __init__(self, address: str, interval: float = 0.05, timeout: float = 0.3) -> None:
        super().__init__(f"https://{address}:6443/readyz")
        self.address, self.interval, self.timeout = address, interval, timeout
        self.failures = 0
        self._stop = threading.Event()
        self._thread = threading.Thread(target=self._poll, daemon=True)

    def __enter__(self) -> Probe:
        self._thread.start()
        return self

    def __exit__(self, *_: object) -> None:
        self._stop.set()
        self._thread.join(10)

    def _poll(self) -> None:
        context = ssl._create_unverified_context()
        while not self._stop.is_set():
            connection = http.client.HTTPSConnection(self.address, 6443, timeout=self.timeout, context=context)
            try:
                connection.request("GET", "/readyz")
                if connection.getresponse().status == 200:
                    self.answers.append(time.monotonic())
                else:
                    self.failures += 1
            except OSError, http.client.HTTPException:
                self.failures += 1
            finally:
                connection.close()
            self._stop.wait(self.interval)
