"""Serve GET /metrics over mutual TLS, on the leader and on followers, behind the listener that guards the other ports.

It is the only port of a follower, so it also serves the replica's status to kfctl on the other control-plane hosts.
A connection carries one request, so every scrape is checked against the current CAs and revocations.
"""

import asyncio
import contextlib
import os
import socket
import tempfile
from functools import partial
from http import HTTPStatus
from typing import NamedTuple

from kubefort.errors import KubefortError, Refused, describe
from kubefort.model import document
from kubefort.model.hosts.coordinators import STATUS_PATH
from kubefort.pki import identity
from kubefort.system import log
from kubefort.system.supervisor import Watcher
from starlette.requests import Request
from starlette.responses import PlainTextResponse, Response

from kubefort_coordinator.core.api.transport.connection import Connection
from kubefort_coordinator.core.api.transport.limits import KIB, Limits, Quota
from kubefort_coordinator.core.api.transport.listener import FairListener
from kubefort_coordinator.core.context import Coordinator
from kubefort_coordinator.core.daemon.port import listen_on
from kubefort_coordinator.core.util.sampled_log import SampledLog
from kubefort_coordinator.features.metrics import collect, serving
from kubefort_coordinator.features.metrics.trust import Trust
from kubefort_coordinator.lifecycle.replication.leadership import LeaderElection

LOG = log.get("metrics")

SCRAPER = Quota(connections=8, calls=8, downloads=1, buffered=96 * KIB, rate=512 * KIB)
LIMITS = Limits(slots=16, waiting=128, silent=64)
SCRAPE_S = 30.0
"""The longest life of a connection, also for a client that does not read the response."""
REUSE_S_PER_BYTE = 2e-6
"""How long the text for the fleet is served again: about 4 s at 5,000 hosts. It bounds what scrapes can cost."""

_METRICS = "text/plain; version=0.0.4; charset=utf-8"


class _FleetText(NamedTuple):
    """The rendered metrics of the cluster and its hosts, and the leader that they were collected from."""

    coordinator: Coordinator
    text: bytes


class Endpoint(Watcher):
    """The metrics port. `port` is the bound port's number while `listening` is set."""

    name = "metrics"
    deadline_s = None

    def __init__(self, election: LeaderElection, port: int) -> None:
        self.port = port
        self.listening = asyncio.Event()
        self._election = election
        self._trust = Trust(election)
        self._log = SampledLog(LOG)
        self._collecting = asyncio.Lock()
        self._cached_fleet: _FleetText | None = None

    async def check(self) -> None:
        """Serve until cancelled. Raises an error if the port is in use: the coordinator works without its metrics."""
        with contextlib.ExitStack() as stack:
            public_socket = stack.enter_context(listen_on(self._election.listen, self.port))
            private_socket = stack.enter_context(socket.socket(socket.AF_UNIX))
            # The socket's file is deleted at once. It stays reachable only through this descriptor.
            with tempfile.TemporaryDirectory(dir=os.environ.get("RUNTIME_DIRECTORY")) as directory:
                private_socket.bind(f"{directory}/metrics")
                descriptor = os.open(f"{directory}/metrics", os.O_PATH)
            stack.callback(os.close, descriptor)
            private_socket.listen(128)
            private_socket.setblocking(False)  # noqa: FBT003
            listener = FairListener(public_socket, f"/proc/self/fd/{descriptor}", LIMITS, is_worker=lambda _: False)
            stack.callback(listener.close)
            stack.callback(self.listening.clear)
            listener.start()
            self.port = listener.port
            self.listening.set()
            await self._accept_forever(private_socket, listener)

    async def _accept_forever(self, private_socket: socket.socket, listener: FairListener) -> None:
        """Handle each connection that the listener relays to the private socket in a task of its own."""
        loop = asyncio.get_running_loop()
        tasks: set[asyncio.Task[None]] = set()
        try:
            while True:
                accepted, peer = await loop.sock_accept(private_socket)
                connection_name = bytes(peer)[1:].decode()  # the name of an abstract socket begins with a null byte
                task = asyncio.create_task(self._handle(accepted, listener, connection_name))
                tasks.add(task)
                task.add_done_callback(tasks.discard)
        finally:
            for task in tasks:
                task.cancel()

    async def _handle(self, accepted: socket.socket, listener: FairListener, connection_name: str) -> None:
        """Answer the one request of a relayed connection. Any failure closes it."""
        if (connection := listener.connections.get(connection_name)) is None:
            accepted.close()
            return
        try:
            with contextlib.ExitStack() as on_error:
                on_error.enter_context(accepted)
                tls = self._trust.context()
                on_error.pop_all()
            async with asyncio.timeout(SCRAPE_S):
                await serving.serve(accepted, tls, partial(self._respond, listener, connection))
        except (OSError, KubefortError) as error:
            self._log.warning("scrape failed", connection.address, error=describe(error)[:200])
            connection.close()

    async def _respond(
        self, listener: FairListener, connection: Connection, request: Request, certificate: bytes
    ) -> Response:
        """Check the client's access, and return the response. `certificate` is the client's."""
        path = request.scope["raw_path"]
        try:
            caller = self._trust.authorize(certificate, connection.address, path)
            if not connection.closed:
                listener.recognise(connection, caller.name, caller.key, SCRAPER)
            if connection.closed:  # `recognise` closes it if the caller has too many connections
                return Response(status_code=HTTPStatus.TOO_MANY_REQUESTS)
            return await self._route(request.method, path, certificate)
        except KubefortError as error:
            self._log.warning("scrape refused", connection.address, error=error.message)
            status = HTTPStatus.FORBIDDEN if isinstance(error, Refused) else HTTPStatus.SERVICE_UNAVAILABLE
            return PlainTextResponse(f"{error.message}\n", status)

    async def _route(self, method: str, path: bytes, certificate: bytes) -> Response:
        """Return the response to an authorized request."""
        if path not in (b"/metrics", STATUS_PATH):
            return PlainTextResponse("the metrics are at /metrics\n", HTTPStatus.NOT_FOUND)
        if method != "GET":
            return Response(status_code=HTTPStatus.METHOD_NOT_ALLOWED)
        if path == STATUS_PATH:
            return Response(document.encode(self._trust.status()) + b"\n", media_type="application/json")
        client_expiry = identity.load_certificate(certificate).not_valid_after_utc.timestamp()
        return Response(await self._render(client_expiry), media_type=_METRICS)

    async def _render(self, client_expiry: float) -> bytes:
        """Return the text of all metrics. Only the leader has those of the fleet."""
        fleet_text = b""
        async with self._collecting:
            coordinator = self._election.serving
            if coordinator is not None:
                if self._cached_fleet is None or self._cached_fleet.coordinator is not coordinator:
                    self._cached_fleet = _FleetText(coordinator, await collect.fleet(coordinator))
                    reuse_s = REUSE_S_PER_BYTE * len(self._cached_fleet.text)
                    asyncio.get_running_loop().call_later(reuse_s, self._forget_fleet_text)
                if self._election.serving is coordinator:  # it may have lost the lease while collecting
                    fleet_text = self._cached_fleet.text
        samples = collect.coordinator_samples(self._election.directory, self._election.server, client_expiry)
        return collect.process() + collect.Page().add(samples).text() + fleet_text

    def _forget_fleet_text(self) -> None:
        self._cached_fleet = None
