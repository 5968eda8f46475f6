"""Generate API load (writes, reads and watches) through the cluster's endpoint, and count failures.

Each write and read opens a new connection, so that an established connection cannot hide an outage. As in client-go, a
request that gets 429 is retried; such retries are counted in `retries`.
"""

import base64
import contextlib
import http.client
import json
import re
import socket
import ssl
import tempfile
import threading
import time
from collections import Counter
from collections.abc import Callable
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import yaml

from tests.support.cluster.operator import ADMIN, Operator


@dataclass
class Load:
    """A context manager that generates load while it is active.

    Attributes:
        writes: Writes per second.
        reads: Reads per second.
        name: Name of the namespace to create and write to.
        timeout: Timeout of each attempt, in seconds.
        retry_s: How long to retry an unanswered request before it counts as failed.
        failed: (time.time(), "read" or "write", error) for each failed request.
    """

    operator: Operator
    writes: float = 20.0
    reads: float = 10.0
    watches: int = 10
    port: int = 6443
    name: str = "load"
    timeout: float = 15.0
    retry_s: float = 0.0
    failed: list[tuple[float, str, str]] = field(default_factory=list)
    done: int = 0
    retries: int = 0
    slowest: float = 0.0
    created: list[str] = field(default_factory=list)
    seen: list[set[str]] = field(default_factory=list)
    reconnects: int = 0

    def __enter__(self) -> Load:
        self._address = self.operator.vip or self.operator.first.address
        self._context = admin_tls_context(self.operator.first.read(ADMIN))
        self._stop, self._lock = threading.Event(), threading.Lock()
        self._number = 0
        self._threads: list[threading.Thread] = []
        self._watching: dict[int, http.client.HTTPSConnection] = {}
        _, namespace = self.request("POST", "/api/v1/namespaces", {"metadata": {"name": self.name}})
        self._before = namespace["metadata"].get("resourceVersion", "0")  # 0 would be some earlier state
        self.seen = [set() for _ in range(self.watches)]
        for index in range(self.watches):
            self._start(lambda index=index: self._watch(index))  # type: ignore[misc]
        for _ in range(4):
            self._start(lambda: self._repeat(4 / self.writes, self._write))
        for _ in range(2):
            self._start(lambda: self._repeat(2 / self.reads, self._read))
        return self

    def __exit__(self, *_: object) -> None:
        self._stop.set()
        for connection in [*self._watching.values()]:
            if connection.sock is not None:  # an idle watch would block for another minute
                with contextlib.suppress(OSError):
                    connection.sock.shutdown(socket.SHUT_RDWR)
        for thread in self._threads:
            thread.join(self.timeout * 3 + self.retry_s)

    def settle(self, timeout: float = 30.0) -> None:
        """Stop sending requests, and wait up to `timeout` seconds until every watch has seen every write."""
        self.stopped = True
        end = time.monotonic() + timeout
        while time.monotonic() < end and (self._writing or self.missed()):
            time.sleep(0.2)

    stopped = False
    _writing = 0

    def missed(self) -> int:
        """Return the number of events that watches have not seen, summed over all watches."""
        with self._lock:
            return sum(len({*self.created} - seen) for seen in self.seen)

    def lost(self) -> list[str]:
        """Return the names of acknowledged writes that no longer exist."""
        _, listed = self.request("GET", f"/api/v1/namespaces/{self.name}/configmaps")
        return sorted({*self.created} - {item["metadata"]["name"] for item in listed["items"]})

    def summary(self) -> str:
        return (
            f"{len(self.failed)} of {self.done + len(self.failed)} requests failed, {self.retries} were retried, "
            f"slowest {self.slowest:.2f} s, {self.missed()} events missed, {self.reconnects} watches renewed"
        )

    def reasons(self) -> str:
        """Describe the failures, with one line per kind of error and ten-second interval."""
        kinds = Counter(
            (time.strftime("%H:%M:%S", time.localtime(at))[:7] + "x", what, re.sub(r"after [\d.]+ s", "", why)[:120])
            for at, what, why in self.failed
        )
        return "\n".join(f"{number:4} {' '.join(kind)}" for kind, number in sorted(kinds.items()))

    def request(self, method: str, path: str, body: Any = None) -> tuple[int, Any]:
        """Send a request on a new connection and return (status code, JSON). Raise OSError or HTTPException."""
        connection = self._connect(self.timeout)
        try:
            data = None if body is None else json.dumps(body)
            connection.request(method, path, data, {"Content-Type": "application/json"})
            response = connection.getresponse()
            return response.status, json.loads(response.read() or b"null")
        finally:
            connection.close()

    def _connect(self, timeout: float) -> http.client.HTTPSConnection:
        return http.client.HTTPSConnection(self._address, self.port, timeout=timeout, context=self._context)

    def _start(self, work: Callable[[], None]) -> None:
        thread = threading.Thread(target=work, daemon=True)
        self._threads.append(thread)
        thread.start()

    def _repeat(self, interval: float, work: Callable[[], None]) -> None:
        due = time.monotonic()
        while not self._stop.wait(max(0.0, due - time.monotonic())):
            due = max(due + interval, time.monotonic() - 1.0)
            work()

    def _write(self) -> None:
        with self._lock:
            if self.stopped:
                return
            self._number += 1
            self._writing += 1
            name = f"w-{self._number}"
        path = f"/api/v1/namespaces/{self.name}/configmaps"
        done = self._counted("write", "POST", path, {"metadata": {"name": name}, "data": {"at": str(time.time())}})
        with self._lock:
            self._writing -= 1
            self.created += [name] if done else []

    def _read(self) -> None:
        if not self.stopped:
            self._counted("read", "GET", "/api/v1/namespaces/kube-system/configmaps/kubeadm-config")

    def _counted(self, what: str, method: str, path: str, body: Any = None) -> bool:
        begin, tries = time.monotonic(), 0
        while True:
            tries += 1
            try:
                code, response = self.request(method, path, body)
            except (OSError, http.client.HTTPException, ValueError) as error:
                code, response = 0, {"message": f"{type(error).__name__}: {error}"}
            if code != 429 and (code not in (0, 503) or time.monotonic() > begin + self.retry_s):
                break
            self.retries += 1
            time.sleep(1.0 if code == 429 else 0.1)
        # A retried write may already have succeeded on the first attempt.
        took, ok = time.monotonic() - begin, 200 <= code < 300 or (code == 409 and tries > 1)
        with self._lock:
            self.slowest = max(self.slowest, took)
            self.done += ok
            if not ok:
                self.failed.append((time.time(), what, f"{code} after {took:.2f} s: {response.get('message')}"))
        return ok

    def _watch(self, index: int) -> None:
        def callback(kind: str, found: Any) -> None:
            if kind == "ADDED":
                with self._lock:
                    self.seen[index].add(found["metadata"]["name"])

        self._follow(f"/api/v1/namespaces/{self.name}/configmaps?", self._before, callback)

    def follow(self, path: str, name: str, callback: Callable[[Any], None]) -> None:
        """Call `callback` with the named object now, and again after each change until the load ends."""
        query = f"{path}?fieldSelector=metadata.name%3D{name}&"
        _, listed = self.request("GET", query)
        (now,) = listed["items"]
        callback(now)
        self._start(
            lambda: self._follow(query, listed["metadata"]["resourceVersion"], lambda _, found: callback(found))
        )

    def _follow(self, query: str, version: str, callback: Callable[[str, Any], None]) -> None:
        """Watch from `version`, and reconnect from the last seen version if the connection ends."""
        while not self._stop.is_set():
            connection = self._watching[threading.get_ident()] = self._connect(60.0)
            try:
                watch = f"watch=1&allowWatchBookmarks=true&timeoutSeconds=50&resourceVersion={version or 0}"
                connection.request("GET", query + watch)
                response = connection.getresponse()
                if response.status != 200:  # the server is starting or stopping: retry, as client-go does
                    raise http.client.HTTPException(response.status)
                while not self._stop.is_set() and (line := response.readline()):
                    event = json.loads(line)
                    if event["type"] == "ERROR":
                        version = ""  # the version is too old: start over
                        break
                    version = event["object"]["metadata"]["resourceVersion"]
                    if event["type"] != "BOOKMARK":
                        callback(event["type"], event["object"])
            except OSError, http.client.HTTPException, ValueError:
                self._stop.wait(0.2)
            finally:
                connection.close()
            self.reconnects += 1


def admin_tls_context(kubeconfig: str) -> ssl.SSLContext:
    document = yaml.safe_load(kubeconfig)
    cluster, user = document["clusters"][0]["cluster"], document["users"][0]["user"]
    context = ssl.create_default_context(cadata=base64.b64decode(cluster["certificate-authority-data"]).decode())
    context.verify_flags &= ~ssl.VERIFY_X509_STRICT
    # With P-384, which OpenSSL can prefer, handshakes can dominate an API server's CPU time.
    context.set_ecdh_curve("prime256v1")
    with tempfile.TemporaryDirectory() as directory:
        pair = Path(directory, "admin.pem")
        pair.write_bytes(b"".join(base64.b64decode(user[f"client-{kind}-data"]) for kind in ("certificate", "key")))
        context.load_cert_chain(pair)
    return context


class Available:
    """Watches a Deployment and records the minimum number of available pods in `fewest`.

    On exit, raises AssertionError if the watch does not catch up with the Deployment, because it has missed updates.
    """

    def __init__(self, load: Load, name: str, namespace: str = "default") -> None:
        self.fewest = 1_000_000
        self._load, self._name, self._path = load, name, f"/apis/apps/v1/namespaces/{namespace}/deployments"
        self._versions: set[str] = set()

    def __enter__(self) -> Available:
        self._load.follow(self._path, self._name, self._record)
        return self

    def __exit__(self, failure: object, *_rest: object) -> None:
        if failure is None:
            _, now = self._load.request("GET", f"{self._path}/{self._name}")
            end = time.monotonic() + 90.0  # a watch on a dead connection is renewed after a minute
            while now["metadata"]["resourceVersion"] not in self._versions:
                assert time.monotonic() < end, f"the watch of Deployment {self._name} has fallen behind"
                time.sleep(0.1)

    def _record(self, found: Any) -> None:
        self.fewest = min(self.fewest, found["status"].get("availableReplicas", 0))
        self._versions.add(found["metadata"]["resourceVersion"])
