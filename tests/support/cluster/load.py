"""People who use a cluster while something is done to it: writes, reads and watches through its address, counted.

Each write and read is a connection of its own, so that none is saved by one that was open before. What the server asks
to be sent again (429 with Retry-After, as client-go does it) is sent again, and counted as `again`.
"""

from __future__ import annotations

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
    """Runs from entering to leaving. `failed`: (time.time(), what, why); times in seconds.

    name       of the namespace that it writes into, a new one
    timeout    of each try
    retry_s    how long a request that nobody answers is tried again before it counts as failed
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
    again: int = 0
    slowest: float = 0.0
    created: list[str] = field(default_factory=list)
    seen: list[set[str]] = field(default_factory=list)
    reconnects: int = 0

    def __enter__(self) -> Load:
        self._address = self.operator.vip or self.operator.first.address
        self._context = _administrator(self.operator.first.read(ADMIN))
        self._stop, self._guard = threading.Event(), threading.Lock()
        self._number = 0
        self._threads: list[threading.Thread] = []
        self._watching: dict[int, http.client.HTTPSConnection] = {}
        _, made = self.request("POST", "/api/v1/namespaces", {"metadata": {"name": self.name}})
        self._before = made["metadata"].get("resourceVersion", "0")  # 0 would be some earlier state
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
            if connection.sock is not None:  # a watch that has nothing to tell would go on for a minute
                with contextlib.suppress(OSError):
                    connection.sock.shutdown(socket.SHUT_RDWR)
        for thread in self._threads:
            thread.join(self.timeout * 3 + self.retry_s)

    def settle(self, timeout: float = 30.0) -> None:
        """Stop asking, and wait until every watch has seen everything (or `timeout` seconds have passed)."""
        self.over = True
        end = time.monotonic() + timeout
        while time.monotonic() < end and (self._writing or self.missed()):
            time.sleep(0.2)

    over = False
    _writing = 0

    def missed(self) -> int:
        """Events that some watch has not seen."""
        with self._guard:
            return sum(len({*self.created} - seen) for seen in self.seen)

    def lost(self) -> list[str]:
        """What was acknowledged and is not there."""
        _, listed = self.request("GET", f"/api/v1/namespaces/{self.name}/configmaps")
        return sorted({*self.created} - {item["metadata"]["name"] for item in listed["items"]})

    def summary(self) -> str:
        return (
            f"{len(self.failed)} of {self.done + len(self.failed)} requests failed, {self.again} were sent "
            f"again, slowest {self.slowest:.2f} s, {self.missed()} events missed, {self.reconnects} watches renewed"
        )

    def reasons(self) -> str:
        """The failures in words, a line for each kind and ten seconds."""
        kinds = Counter(
            (time.strftime("%H:%M:%S", time.localtime(at))[:7] + "x", what, re.sub(r"after [\d.]+ s", "", why)[:120])
            for at, what, why in self.failed
        )
        return "\n".join(f"{number:4} {' '.join(kind)}" for kind, number in sorted(kinds.items()))

    def request(self, method: str, path: str, body: Any = None) -> tuple[int, Any]:
        """Status code and JSON of one request on a new connection. Raises OSError or HTTPException."""
        connection = self._connect(self.timeout)
        try:
            data = None if body is None else json.dumps(body)
            connection.request(method, path, data, {"Content-Type": "application/json"})
            answer = connection.getresponse()
            return answer.status, json.loads(answer.read() or b"null")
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
        with self._guard:
            if self.over:
                return
            self._number += 1
            self._writing += 1
            name = f"w-{self._number}"
        path = f"/api/v1/namespaces/{self.name}/configmaps"
        done = self._counted("write", "POST", path, {"metadata": {"name": name}, "data": {"at": str(time.time())}})
        with self._guard:
            self._writing -= 1
            self.created += [name] if done else []

    def _read(self) -> None:
        if not self.over:
            self._counted("read", "GET", "/api/v1/namespaces/kube-system/configmaps/kubeadm-config")

    def _counted(self, what: str, method: str, path: str, body: Any = None) -> bool:
        begin, tries = time.monotonic(), 0
        while True:
            tries += 1
            try:
                code, answer = self.request(method, path, body)
            except (OSError, http.client.HTTPException, ValueError) as error:
                code, answer = 0, {"message": f"{type(error).__name__}: {error}"}
            if code != 429 and (code not in (0, 503) or time.monotonic() > begin + self.retry_s):
                break
            self.again += 1
            time.sleep(1.0 if code == 429 else 0.1)
        # What was sent again may have been carried out the first time.
        took, ok = time.monotonic() - begin, 200 <= code < 300 or (code == 409 and tries > 1)
        with self._guard:
            self.slowest = max(self.slowest, took)
            self.done += ok
            if not ok:
                self.failed.append((time.time(), what, f"{code} after {took:.2f} s: {answer.get('message')}"))
        return ok

    def _watch(self, index: int) -> None:
        def note(kind: str, found: Any) -> None:
            if kind == "ADDED":
                with self._guard:
                    self.seen[index].add(found["metadata"]["name"])

        self._follow(f"/api/v1/namespaces/{self.name}/configmaps?", self._before, note)

    def follow(self, path: str, name: str, note: Callable[[Any], None]) -> None:
        """Give `note` an object of the list at `path` as it is now, and after each change until the load ends."""
        query = f"{path}?fieldSelector=metadata.name%3D{name}&"
        _, listed = self.request("GET", query)
        (now,) = listed["items"]
        note(now)
        self._start(lambda: self._follow(query, listed["metadata"]["resourceVersion"], lambda _, found: note(found)))

    def _follow(self, query: str, version: str, note: Callable[[str, Any], None]) -> None:
        """Watch from `version` on; a connection that ends is followed by one that goes on where it was."""
        while not self._stop.is_set():
            connection = self._watching[threading.get_ident()] = self._connect(60.0)
            try:
                watch = f"watch=1&allowWatchBookmarks=true&timeoutSeconds=50&resourceVersion={version or 0}"
                connection.request("GET", query + watch)
                answer = connection.getresponse()
                if answer.status != 200:  # of a server that starts or ends: asked again, as client-go does
                    raise http.client.HTTPException(answer.status)
                while not self._stop.is_set() and (line := answer.readline()):
                    event = json.loads(line)
                    if event["type"] == "ERROR":
                        version = ""  # too old: everything again
                        break
                    version = event["object"]["metadata"]["resourceVersion"]
                    if event["type"] != "BOOKMARK":
                        note(event["type"], event["object"])
            except (OSError, http.client.HTTPException, ValueError):
                self._stop.wait(0.2)
            finally:
                connection.close()
            self.reconnects += 1


def _administrator(kubeconfig: str) -> ssl.SSLContext:
    document = yaml.safe_load(kubeconfig)
    cluster, user = document["clusters"][0]["cluster"], document["users"][0]["user"]
    context = ssl.create_default_context(cadata=base64.b64decode(cluster["certificate-authority-data"]).decode())
    context.verify_flags &= ~ssl.VERIFY_X509_STRICT
    # As client-go, whatever this machine's OpenSSL prefers: with P-384, handshakes are most of a v1.20 server's work.
    context.set_ecdh_curve("X25519")
    with tempfile.TemporaryDirectory() as directory:
        pair = Path(directory, "admin.pem")
        pair.write_bytes(b"".join(base64.b64decode(user[f"client-{kind}-data"]) for kind in ("certificate", "key")))
        context.load_cert_chain(pair)
    return context


class Available:
    """Watches a Deployment: the fewest pods that were available at any moment.

    Leaving raises AssertionError where the watch does not get to the Deployment's present state: it has missed some.
    """

    def __init__(self, load: Load, name: str, namespace: str = "default") -> None:
        self.fewest = 1_000_000
        self._load, self._name, self._path = load, name, f"/apis/apps/v1/namespaces/{namespace}/deployments"
        self._versions: set[str] = set()

    def __enter__(self) -> Available:
        self._load.follow(self._path, self._name, self._note)
        return self

    def __exit__(self, failure: object, *_rest: object) -> None:
        if failure is None:
            _, now = self._load.request("GET", f"{self._path}/{self._name}")
            end = time.monotonic() + 90.0  # a watch on a dead connection is renewed after a minute
            while now["metadata"]["resourceVersion"] not in self._versions:
                assert time.monotonic() < end, f"the watch of Deployment {self._name} has fallen behind"
                time.sleep(0.1)

    def _note(self, found: Any) -> None:
        self.fewest = min(self.fewest, found["status"].get("availableReplicas", 0))
        self._versions.add(found["metadata"]["resourceVersion"])
