"""Clients of a load balancer on loopback, whose backends answer with their own address."""

import contextlib
import http.client
import ssl
import threading
from pathlib import Path
from typing import Self

from tests.lab.shell import until

THREADS = 4


class Clients:
    """Connects to `port`, and trusts the certificate in `ca`."""

    def __init__(self, port: int, ca: Path) -> None:
        self._port = port
        self._context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        self._context.load_verify_locations(ca)

    def connect(self) -> http.client.HTTPSConnection:
        return http.client.HTTPSConnection("127.0.0.1", self._port, timeout=10, context=self._context)

    def ask_once(self) -> str:
        """Return the backend of a new connection. Raises OSError or HTTPException."""
        with contextlib.closing(self.connect()) as connection:
            return backend_of(connection)

    def are_served(self) -> bool:
        try:
            return bool(self.ask_once())
        except OSError:
            return False


def backend_of(connection: http.client.HTTPSConnection) -> str:
    connection.request("GET", "/")
    return connection.getresponse().read().decode()


class Crowd:
    """A context manager whose threads keep sending requests, each on a new connection and after `pause_s`."""

    def __init__(self, clients: Clients, pause_s: float) -> None:
        self.answers: list[str] = []
        self.failed: list[str] = []
        self._clients = clients
        self._pause_s = pause_s
        self._stop = threading.Event()
        self._threads = [threading.Thread(target=self._send_requests, daemon=True) for _ in range(THREADS)]

    def __enter__(self) -> Self:
        for thread in self._threads:
            thread.start()
        return self

    def __exit__(self, *_: object) -> None:
        self._stop.set()
        for thread in self._threads:
            thread.join(20)

    def only(self, *addresses: str) -> bool:
        """Return whether the next requests are served by exactly these backends."""
        first = len(self.answers) + THREADS  # each thread may have begun a request
        until("more requests are answered", lambda: len(self.answers) >= first + 26, 60, interval=0.05)
        return set(self.answers[first:]) == set(addresses)

    def _send_requests(self) -> None:
        while not self._stop.wait(self._pause_s):
            try:
                self.answers.append(self._clients.ask_once())
            except (OSError, http.client.HTTPException) as error:
                self.failed.append(f"{type(error).__name__}: {error}")
