"""Use the stack's sites over HTTPS from outside the cluster, and remember what the shop has acknowledged.

Each request opens a new connection, verifies the certificate, and is not retried. Times are seconds since the epoch.
"""

import http.client
import itertools
import json
import socket
import ssl
import threading
import time
import uuid
from collections.abc import Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from functools import partial

from tests.lab import LabError
from tests.support.cluster import first_application
from tests.support.cluster.stack import SITE

TIMEOUT_S = 5.0
PAGES_PER_S, ROWS_PER_S = 5, 2


@dataclass(frozen=True)
class Commit:
    """An acknowledged row. `server` is the primary's pod IP, and `started` the time at which its PostgreSQL started."""

    row: str
    at: float
    server: str
    started: str


def failovers(commits: Sequence[Commit]) -> list[Commit]:
    """Return the last commit of each primary that was replaced or demoted. A demotion restarts PostgreSQL."""
    pairs = itertools.pairwise(commits)
    return [old for old, new in pairs if (old.server, old.started) != (new.server, new.started)]


def longest_gap(times: Sequence[float]) -> float:
    """Return the longest time between two neighbours, in seconds."""
    return round(max((new - old for old, new in itertools.pairwise(sorted(times))), default=0.0), 1)


class Customers:
    """A context manager that fetches each site's page, which needs no database, and writes rows, one at a time.

    Attributes:
        pages: When each page arrived.
        failed_pages, failed_writes: One line with the time and the error for each failed request.
    """

    def __init__(self, address: str, certificates: str) -> None:
        self.commits: list[Commit] = []
        self.pages: list[float] = []
        self.failed_pages: list[str] = []
        self.failed_writes: list[str] = []
        self._stop = threading.Event()
        self._threads = [threading.Thread(target=work, daemon=True) for work in (self._browse, self._write)]
        self._address, self._tls = address, ssl.create_default_context(cadata=certificates)

    def __enter__(self) -> Customers:
        for thread in self._threads:
            thread.start()
        return self

    def __exit__(self, *_: object) -> None:
        self._stop.set()
        for thread in self._threads:
            thread.join()

    def request(self, method: str, path: str, site: str = SITE) -> bytes:
        """Return the body of the answer. Raises LabError."""
        connection = http.client.HTTPConnection(site)
        try:
            with socket.create_connection((self._address, 443), TIMEOUT_S) as plain:
                connection.sock = self._tls.wrap_socket(plain, server_hostname=site)
            connection.request(method, path)
            answer = connection.getresponse()
            body = answer.read()
        except (OSError, http.client.HTTPException) as error:
            raise LabError(f"{site}: {type(error).__name__}: {error}") from None
        finally:
            connection.close()
        if answer.status != 200:
            raise LabError(f"{site}: {answer.status}: {body[:100].decode(errors='replace')}")
        return body

    def lost(self) -> set[str]:
        """Return the acknowledged rows that the database lacks. Raises LabError."""
        acknowledged = {each.row for each in [*self.commits]}  # before the query, which cannot see later rows
        return acknowledged - set(json.loads(self.request("GET", "/rows")))

    def _browse(self) -> None:
        def fetch(site: str) -> None:
            self.request("GET", "/", site)
            self.pages.append(time.time())

        sites = (SITE, first_application.SITE)
        with ThreadPoolExecutor(int(2 * TIMEOUT_S * PAGES_PER_S * len(sites))) as threads:
            while not self._stop.wait(1 / PAGES_PER_S):
                for site in sites:
                    threads.submit(_attempt, partial(fetch, site), self.failed_pages)

    def _write(self) -> None:
        def write() -> None:
            row = str(uuid.uuid4())
            server, started = json.loads(self.request("PUT", f"/rows/{row}"))
            self.commits.append(Commit(row, time.time(), server, started))

        while not self._stop.wait(1 / ROWS_PER_S):
            _attempt(write, self.failed_writes)


def _attempt(action: Callable[[], None], failures: list[str]) -> None:
    begin = time.time()
    try:
        action()
    except Exception as error:  # noqa: BLE001 (a thread would hide it)
        clock = time.strftime("%H:%M:%S", time.localtime(begin))
        failures.append(f"{clock}.{int(begin % 1 * 10)} after {time.time() - begin:.1f} s: {error}")
