"""The clients of bench-failover. They run on the machine, outside the cluster. Times are time.monotonic() values."""

import contextlib
import http.client
import json
import select
import socket
import ssl
import subprocess
import threading
import time
from collections.abc import Iterable
from concurrent.futures import ThreadPoolExecutor

CONFIG_MAP = "failover"
WRITE_PERIOD_S, WRITE_TIMEOUT_S = 0.1, 2.0
CONNECT_PERIOD_S, CONNECT_TIMEOUT_S = 0.01, 0.5


class Sightings:
    """Pairs of (when a write was sent, when a client learned of it)."""

    def __init__(self) -> None:
        self.seen: list[tuple[float, float]] = []

    def first(self, sent_after: float) -> float | None:
        """Return when the client first learned of a write that was sent after this time, or None."""
        return min((at for sent, at in [*self.seen] if sent > sent_after), default=None)


class Writer(Sightings):
    """Writes the time to a ConfigMap through one API server. A write that hangs does not delay the next one."""

    def __init__(self, address: str, context: ssl.SSLContext) -> None:
        super().__init__()
        self._address, self._context = address, context
        self._stop = threading.Event()
        self._thread = threading.Thread(target=self._repeat, daemon=True)

    def __enter__(self) -> Writer:
        self._thread.start()
        return self

    def __exit__(self, *_: object) -> None:
        self._stop.set()
        self._thread.join()

    def _repeat(self) -> None:
        with ThreadPoolExecutor(2 * int(WRITE_TIMEOUT_S / WRITE_PERIOD_S)) as threads:
            while not self._stop.wait(WRITE_PERIOD_S):
                threads.submit(self._write)

    def _write(self) -> None:
        sent = time.monotonic()
        body = json.dumps({"metadata": {"name": CONFIG_MAP}, "data": {"sent": str(sent)}})
        path = f"/api/v1/namespaces/default/configmaps/{CONFIG_MAP}"
        connection = http.client.HTTPSConnection(self._address, 6443, timeout=WRITE_TIMEOUT_S, context=self._context)
        with contextlib.closing(connection), contextlib.suppress(OSError, http.client.HTTPException):
            connection.request("PUT", path, body, {"Content-Type": "application/json"})
            if connection.getresponse().status == 200:
                self.seen.append((sent, time.monotonic()))


class Watcher(Sightings):
    """Runs `kubectl get --watch` on the ConfigMap, and starts it again when it exits, as a controller would.

    Attributes:
        log: (time, text) for each exit and each error message of kubectl.
    """

    def __init__(self, kubectl: Iterable[str], address: str) -> None:
        super().__init__()
        watch = ("get", "configmap", CONFIG_MAP, "--watch", '--output=jsonpath={.data.sent}{"\\n"}')
        self._argv = [*kubectl, f"--server=https://{address}:6443", *watch]
        self.log: list[tuple[float, str]] = []
        self._stop = threading.Event()
        self._process: subprocess.Popen[str] | None = None
        self._thread = threading.Thread(target=self._repeat, daemon=True)

    def __enter__(self) -> Watcher:
        self._thread.start()
        return self

    def __exit__(self, *_: object) -> None:
        self._stop.set()
        while self._thread.is_alive():
            if self._process is not None:
                self._process.kill()
            self._thread.join(0.1)

    def _repeat(self) -> None:
        while not self._stop.is_set():
            with subprocess.Popen(self._argv, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True) as process:
                self._process = process
                assert process.stdout is not None
                for line in process.stdout:
                    try:
                        self.seen.append((float(line), time.monotonic()))
                    except ValueError:
                        self.log.append((time.monotonic(), line.strip()[:200]))
            self.log.append((time.monotonic(), f"kubectl exited with {process.returncode}"))


def first_connections(targets: Iterable[tuple[str, int]], timeout: float) -> dict[str, float]:
    """Keep opening TCP connections to each target until one succeeds, and return address → the time of that.

    Attempts overlap, so that a lost SYN costs CONNECT_PERIOD_S and not the kernel's second until it is sent again.
    """
    waiting, connected = dict(targets), dict[str, float]()
    attempts: dict[socket.socket, tuple[str, float]] = {}
    due = begin = time.monotonic()
    while waiting and (now := time.monotonic()) < begin + timeout:
        if now >= due:
            due = now + CONNECT_PERIOD_S
            for target in waiting.items():
                attempt = socket.socket(type=socket.SOCK_STREAM | socket.SOCK_NONBLOCK)
                attempt.connect_ex(target)
                attempts[attempt] = (target[0], now)
        ended = select.select([], [*attempts], [], max(0.0, due - time.monotonic()))[1]
        for attempt in {*ended, *(each for each, (_, at) in attempts.items() if at < now - CONNECT_TIMEOUT_S)}:
            address, _ = attempts.pop(attempt)
            with attempt, contextlib.suppress(OSError):
                attempt.getpeername()  # fails unless the connection was established
                connected.setdefault(address, time.monotonic())
                waiting.pop(address, None)
    for attempt in attempts:
        attempt.close()
    return connected
