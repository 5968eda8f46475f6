"""Stall or overload a healthy cluster, and count what Kubefort breaks or reports although nothing has died.

The clients run on the machine, outside the cluster. Times are time.monotonic() values.
"""

import contextlib
import itertools
import json
import math
import os
import socket
import ssl
import statistics
import threading
import time
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from http.client import HTTPException, HTTPSConnection
from typing import Any

from tests.lab import Host, bundle, each, say, until
from tests.support.cluster import checks
from tests.support.cluster.load import admin_tls_context
from tests.support.cluster.operator import ADMIN, Operator
from tests.support.netns.address_monitor import MONITOR_COMMAND, AddressMonitor

API = "kube-apiserver"
BUSY_LOOPS = 40
WRITE_PERIOD_S, WRITE_TIMEOUT_S = 0.2, 15.0
_NAMESPACE = "/api/v1/namespaces/default"
_JSON = {"Content-Type": "application/json"}
_CLIENTS = ("watch", "kept-alive writer", "new connections")


@dataclass
class Outcome:
    """What the clients of one address saw.

    Attributes:
        broken: The connections that were reset or cut off, with the reason. An HTTP error leaves a connection whole.
        recovery_s: Client → the seconds from the start of a stall until it saw a later write. None means never.
    """

    moves: int
    broken: list[str]
    recovery_s: dict[str, float | None]


class Clients:
    """A watch, a kept-alive writer and a writer with new connections. Also counts the moves of their address."""

    def __init__(self, operator: Operator, address: str, port: int = 6443) -> None:
        self._operator, self._address, self._port = operator, address, port
        self._context = admin_tls_context(operator.first.read(ADMIN))
        # The writers use two ConfigMaps, because conflicts would delay the kept-alive one after a stall.
        watched = f"overload-{address}"
        self._names = dict(zip(_CLIENTS, (watched, f"{watched}-kept", watched), strict=True))
        self._seen: dict[str, list[tuple[float, float]]] = {client: [] for client in _CLIENTS}
        self._broken: list[str] = []
        self._connections: set[HTTPSConnection] = set()
        self._stop = threading.Event()

    def __enter__(self) -> Clients:
        with contextlib.ExitStack() as stack:
            self._monitors = {
                host.name: AddressMonitor(host.popen(*MONITOR_COMMAND), self._address)
                for host in self._operator.control_planes
            }
            for monitor in self._monitors.values():
                stack.callback(monitor.close)
            self._monitors[checks.one_holder(self._operator, address=self._address)].mark_held()
            for client in _CLIENTS[1:]:
                self._operator.kubectl("apply", "-f", "-", stdin=self._config_map(client, 0.0).encode())
            threads = stack.enter_context(ThreadPoolExecutor(4 + int(WRITE_TIMEOUT_S / WRITE_PERIOD_S)))
            stack.callback(self._disconnect)
            threads.submit(self._watch)
            threads.submit(self._write_on_one_connection)
            threads.submit(self._repeat, lambda: threads.submit(self._write_on_a_new_connection))
            # `ip monitor` prints every renewal, and blocks when its pipe is full.
            threads.submit(self._repeat, self._read_monitors)
            until("every client sees writes", lambda: all(len(seen) >= 5 for seen in self._seen.values()), 60)
            self._close = stack.pop_all()
        return self

    def __exit__(self, *_: object) -> None:
        self._close.close()

    def recovered_at(self, sent_after: float) -> dict[str, float | None]:
        """Return when each client first saw a write that was sent after this time."""
        return {
            client: min((at for sent, at in [*seen] if sent > sent_after), default=None)
            for client, seen in self._seen.items()
        }

    def outcome(self, begin: float, stalled: float) -> Outcome:
        """Return the outcome of a stall that started between these two times. Call this after the context has ended."""
        gains = sorted((at, name) for name, changes in self._changes.items() for at, has in changes if has)
        moves = len([*itertools.groupby(name for _, name in gains)]) - 1
        times = {client: at and round(at - begin, 2) for client, at in self.recovered_at(stalled).items()}
        return Outcome(moves, self._broken, times)

    def _read_monitors(self) -> None:
        self._changes = {name: monitor.changes() for name, monitor in self._monitors.items()}

    def _config_map(self, client: str, sent: float) -> str:
        metadata = {"name": self._names[client], "namespace": "default"}
        return json.dumps({"apiVersion": "v1", "kind": "ConfigMap", "metadata": metadata, "data": {"sent": str(sent)}})

    def _repeat(self, action: Callable[[], object]) -> None:
        while not self._stop.wait(WRITE_PERIOD_S):
            action()

    def _attempt(self, client: str, timeout: float | None, use: Callable[[str, HTTPSConnection], None]) -> None:
        """Use a new connection, and record it if it breaks. A client that gives up waiting has not been cut off."""
        connection = HTTPSConnection(self._address, self._port, timeout=WRITE_TIMEOUT_S, context=self._context)
        self._connections.add(connection)
        try:
            with contextlib.closing(connection):
                connection.connect()
                connection.sock.settimeout(timeout)
                use(client, connection)
        except (OSError, HTTPException) as error:
            if not isinstance(error, TimeoutError) and not self._stop.is_set():
                self._broken.append(f"{time.strftime('%X')} {client}: {type(error).__name__}: {error}")
        finally:
            self._connections.discard(connection)

    def _disconnect(self) -> None:
        self._stop.set()
        while self._connections:
            for connection in [*self._connections]:
                if (raw := connection.sock) is not None:
                    with contextlib.suppress(OSError):
                        socket.socket.shutdown(raw, socket.SHUT_RDWR)
            time.sleep(0.05)

    def _write(self, client: str, connection: HTTPSConnection, sent: float) -> None:
        connection.request(
            "PUT", f"{_NAMESPACE}/configmaps/{self._names[client]}", self._config_map(client, sent), _JSON
        )
        response = connection.getresponse()
        response.read()
        if response.status == 200:
            self._seen[client].append((sent, time.monotonic()))

    def _write_on_a_new_connection(self) -> None:
        sent = time.monotonic()
        self._attempt("new connections", WRITE_TIMEOUT_S, lambda client, to: self._write(client, to, sent))

    def _write_on_one_connection(self) -> None:
        def write(client: str, connection: HTTPSConnection) -> None:
            self._repeat(lambda: self._write(client, connection, time.monotonic()))

        self._repeat(lambda: self._attempt("kept-alive writer", None, write))

    def _watch(self) -> None:
        def watch(client: str, connection: HTTPSConnection) -> None:
            query = f"watch=1&fieldSelector=metadata.name%3D{self._names[client]}"
            connection.request("GET", f"{_NAMESPACE}/configmaps?{query}")
            response, rest = connection.getresponse(), b""
            # Unlike readline, read1 tells a connection that was cut off from a watch that the server has ended.
            while response.status == 200 and (data := response.read1(65536)):
                *lines, rest = (rest + data).split(b"\n")
                sent = (json.loads(line)["object"].get("data", {}).get("sent") for line in lines)
                self._seen[client] += [(float(at), time.monotonic()) for at in sent if at]

        self._repeat(lambda: self._attempt("watch", None, watch))


@contextlib.contextmanager
def frozen(hosts: Sequence[Host], process: str) -> Iterator[None]:
    """Stop a process on these hosts with SIGSTOP, and let it continue afterwards."""
    try:
        each(lambda host: host.run("pkill", "-STOP", "-x", process), [*hosts])
        yield
    finally:
        each(lambda host: host.run("pkill", "-CONT", "-x", process, check=False), [*hosts])


def stall(
    clients: Sequence[Clients], hosts: Sequence[Host], process: str, seconds: float, after: float
) -> list[Outcome]:
    """Freeze a process for `seconds` while the clients run, and observe them for `after` seconds more.

    With `after` 0, the process is frozen for good: what happens when it continues does not count.
    """
    with contextlib.ExitStack() as thaw, contextlib.ExitStack() as running:
        for one in clients:
            running.enter_context(one)
        begin = time.monotonic()
        thaw.enter_context(frozen(hosts, process))
        stalled = time.monotonic()
        time.sleep(seconds)
        if after:
            thaw.close()
            time.sleep(after)
    return [one.outcome(begin, stalled) for one in clients]


@dataclass
class Overload:
    """The result of `overload`. `false_errors` has a line for each call of kfctl that reported an error."""

    outcomes: list[Outcome]
    false_errors: list[str]
    load_average: float
    pods: int


def overload(operator: Operator, clients: Sequence[Clients], seconds: float, calls: int) -> Overload:
    """Keep all CPUs busy and churn pods for at least `seconds`, and call `status` and `doctor` in turns meanwhile."""
    errors, loads = list[str](), list[float]()
    with contextlib.ExitStack() as stack:
        for one in clients:
            stack.enter_context(one)
        pods = stack.enter_context(_pod_churn(operator))
        stack.enter_context(_busy_loops(operator.hosts, 3 * seconds + 300))
        begin = time.monotonic()
        for number, command in zip(range(1, calls + 1), itertools.cycle(("status", "doctor")), strict=False):
            time.sleep(max(0.0, begin + seconds * number / calls - time.monotonic()))
            loads.append(os.getloadavg()[0])
            code, output = operator.first.run_coded("kfctl", command, check=False, timeout=180)
            if code:
                errors.append(f"kfctl {command}: {output}")
                say(errors[-1])
    outcomes = [one.outcome(begin, begin) for one in clients]
    return Overload(outcomes, errors, round(statistics.median(loads), 1), len(pods))


@contextlib.contextmanager
def _busy_loops(hosts: list[Host], limit_s: float) -> Iterator[None]:
    script = "while :; do :; done & " * math.ceil(BUSY_LOOPS / len(hosts)) + "wait"
    unit = ("--unit=busy-loops", "--collect", f"--property=RuntimeMaxSec={limit_s:.0f}")
    try:
        each(lambda host: host.run("systemd-run", *unit, "sh", "-c", script), hosts)
        yield
    finally:
        each(lambda host: host.run("systemctl", "stop", "busy-loops", check=False), hosts)


@contextlib.contextmanager
def _pod_churn(operator: Operator) -> Iterator[list[str]]:
    """Create a pod every second on any node, and delete it ten pods later. Yield the names of the created pods."""
    context, stop, created = admin_tls_context(operator.first.read(ADMIN)), threading.Event(), list[str]()
    container = {"name": "sleep", "image": bundle.TEST_IMAGE, "imagePullPolicy": "Never"}
    container_spec = {**container, "command": ["/bin/sh", "-c", "sleep 600"]}
    spec = {"terminationGracePeriodSeconds": 1, "tolerations": [{"operator": "Exists"}], "containers": [container_spec]}

    def churn() -> None:
        while not stop.wait(1.0):
            pod = {"metadata": {"generateName": "churn-", "labels": {"app": "churn"}}, "spec": spec}
            if name := _request(operator, context, "POST", "pods", pod).get("metadata", {}).get("name"):
                created.append(name)
                for old in created[-11:-10]:
                    _request(operator, context, "DELETE", f"pods/{old}")

    with ThreadPoolExecutor(1) as thread:
        running = thread.submit(churn)
        try:
            yield created
        finally:
            stop.set()
            running.result()
            operator.kubectl("delete", "pods", "--selector=app=churn", timeout=600)


def _request(operator: Operator, context: ssl.SSLContext, method: str, path: str, body: object = None) -> Any:
    """Return the first host's response, or {} if there is none."""
    connection = HTTPSConnection(operator.first.address, 6443, timeout=WRITE_TIMEOUT_S, context=context)
    with contextlib.closing(connection), contextlib.suppress(OSError, HTTPException, ValueError):
        connection.request(method, f"{_NAMESPACE}/{path}", json.dumps(body) if body else None, _JSON)
        return json.load(connection.getresponse())
    return {}


def settle(operator: Operator) -> Host:
    """Wait until the cluster is healthy, and return the holder of the virtual IP."""
    checks.api_servers_ready(operator, 180)

    operator.retry("kfctl status reports no error", lambda: operator.first.run("kfctl", "status"), 180)
    return operator.lab.host(checks.one_holder(operator))


def short_check(operator: Operator, port: int = 6443) -> None:
    """Check in about a minute that stalls and a busy machine break no connection and cause no false error.

    The cluster needs a virtual IP and three control-plane hosts. The address may be on another host afterwards.
    """

    def clients() -> list[Clients]:
        return [Clients(operator, operator.vip, port)]

    (holder,) = stall(clients(), [settle(operator)], API, 5, after=6)
    say(f"the holder's API server stalls: {holder}")
    (shared,) = stall(clients(), operator.control_planes, "etcd", 5, after=6)
    say(f"all etcd members stall: {shared}")
    settle(operator)
    busy = overload(operator, clients(), 20, calls=4)
    say(f"overload: {busy}")
    if busy.outcomes[0].moves or busy.outcomes[0].broken:
        for host in operator.control_planes:
            say(f"{host.name}: {host.run('journalctl', '--unit=kubefort-vip', '--lines=12', '--output=short-precise')}")
    assert (holder.broken, shared.broken, busy.outcomes[0].broken) == ([], [], [])
    assert None not in (*holder.recovery_s.values(), *shared.recovery_s.values())
    assert (shared.moves, busy.false_errors) == (0, [])
    assert busy.pods > 0
