"""Serve GET /metrics over mutual TLS, on the leader and on followers, behind the listener that guards the other ports.

It is the only port of a follower, so it also serves the replica's status to kfctl on the other control-plane hosts.
A connection carries one request, so every scrape is checked against the current CAs and revocations.
"""

import asyncio
import contextlib
import http
import os
import socket
import tempfile
import zlib
from collections.abc import Iterable
from typing import NamedTuple

import h11
from kubefort.errors import KubefortError, Refused, describe
from kubefort.model import document
from kubefort.model.hosts.coordinators import STATUS_PATH
from kubefort.pki import identity
from kubefort.system import log
from kubefort.system.supervisor import Watcher

from kubefort_coordinator.core.api.transport.connection import Connection
from kubefort_coordinator.core.api.transport.limits import KIB, Limits, Quota
from kubefort_coordinator.core.api.transport.listener import FairListener
from kubefort_coordinator.core.context import Coordinator
from kubefort_coordinator.core.daemon.port import listen_on
from kubefort_coordinator.core.util.sampled_log import SampledLog
from kubefort_coordinator.features.metrics.trust import Trust
from kubefort_coordinator.lifecycle.replication.leadership import LeaderElection
lazy from kubefort_coordinator.features.metrics import collect

LOG = log.get("metrics")

SCRAPER = Quota(connections=8, calls=8, downloads=1, buffered=96 * KIB, rate=512 * KIB)
LIMITS = Limits(slots=16, waiting=128, silent=64)
REQUEST_BYTES = 8 * KIB
SCRAPE_S = 30.0
"""The longest life of a connection, also for a client that does not read the response."""
REUSE_S_PER_BYTE = 2e-6
"""How long the text for the fleet is served again: about 4 s at 5,000 hosts. It bounds what scrapes can cost."""

_METRICS = "text/plain; version=0.0.4; charset=utf-8"
_TEXT = "text/plain; charset=utf-8"


class _HttpAnswer(NamedTuple):
    """The status of a response, and its body in pieces."""

    status: http.HTTPStatus
    pieces: list[bytes]


class _FleetText(NamedTuple):
    """The rendered metrics of the cluster and its hosts, and the leader that they were collected from."""

    coordinator: Coordinator
    pieces: list[bytes]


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
        """Do the TLS handshake on a relayed connection, and answer its one request. Any failure closes it."""
        loop = asyncio.get_running_loop()
        reader = asyncio.StreamReader(REQUEST_BYTES)
        if (connection := listener.connections.get(connection_name)) is None:
            accepted.close()
            return
        with contextlib.ExitStack() as stack:
            stack.enter_context(accepted)
            try:
                async with asyncio.timeout(SCRAPE_S):
                    transport, protocol = await loop.connect_accepted_socket(
                        lambda: asyncio.StreamReaderProtocol(reader), accepted, ssl=self._trust.context()
                    )
                    stack.pop_all()  # the transport owns the socket now
                    stack.callback(transport.abort)
                    writer = asyncio.StreamWriter(transport, protocol, reader, loop)
                    await self._answer(reader, writer, listener, connection)
                    writer.close()
                    await writer.wait_closed()
                    return
            except (OSError, EOFError, asyncio.LimitOverrunError, h11.ProtocolError, KubefortError) as error:
                self._log.warning("scrape failed", connection.address, error=describe(error)[:200])
        connection.close()

    async def _answer(
        self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter, listener: FairListener, connection: Connection
    ) -> None:
        """Read one HTTP request, check the client's access, and write the response."""
        exchange = h11.Connection(h11.SERVER)
        exchange.receive_data(await reader.readuntil(b"\r\n\r\n"))
        request = exchange.next_event()
        if not isinstance(request, h11.Request):
            raise EOFError
        certificate = writer.get_extra_info("ssl_object").getpeercert(binary_form=True)
        path = request.target.partition(b"?")[0]
        try:
            caller = self._trust.authorize(certificate, connection.address, path)
            if not connection.closed:
                listener.recognise(connection, caller.name, caller.key, SCRAPER)
            if connection.closed:  # `recognise` closes it if the caller has too many connections
                return
            answer = await self._route(request.method, path, certificate)
        except KubefortError as error:
            self._log.warning("scrape refused", connection.address, error=error.message)
            status = http.HTTPStatus.FORBIDDEN if isinstance(error, Refused) else http.HTTPStatus.SERVICE_UNAVAILABLE
            answer = _HttpAnswer(status, [f"{error.message}\n".encode()])
        await _write_response(writer, exchange, request, answer)

    async def _route(self, method: bytes, path: bytes, certificate: bytes) -> _HttpAnswer:
        """Return the answer to an authorized request. `certificate` is the client's."""
        if path not in (b"/metrics", STATUS_PATH):
            return _HttpAnswer(http.HTTPStatus.NOT_FOUND, [b"the metrics are at /metrics\n"])
        if method != b"GET":
            return _HttpAnswer(http.HTTPStatus.METHOD_NOT_ALLOWED, [])
        if path == STATUS_PATH:
            return _HttpAnswer(http.HTTPStatus.OK, [document.encode(self._trust.status()) + b"\n"])
        client_expiry = identity.load_certificate(certificate).not_valid_after_utc.timestamp()
        return _HttpAnswer(http.HTTPStatus.OK, await self._render(client_expiry))

    async def _render(self, client_expiry: float) -> list[bytes]:
        """Return the text of all metrics, in pieces. Only the leader has those of the fleet."""
        fleet_pieces: list[bytes] = []
        async with self._collecting:
            coordinator = self._election.serving
            if coordinator is not None:
                if self._cached_fleet is None or self._cached_fleet.coordinator is not coordinator:
                    self._cached_fleet = _FleetText(coordinator, await collect.fleet(coordinator))
                    reuse_s = REUSE_S_PER_BYTE * sum(map(len, self._cached_fleet.pieces))
                    asyncio.get_running_loop().call_later(reuse_s, self._forget_fleet_text)
                if self._election.serving is coordinator:  # it may have lost the lease while collecting
                    fleet_pieces = self._cached_fleet.pieces
        samples = collect.coordinator_samples(self._election.directory, self._election.server, client_expiry)
        return [collect.process(), *collect.Page().add(samples).pieces(), *fleet_pieces]

    def _forget_fleet_text(self) -> None:
        self._cached_fleet = None


async def _write_response(
    writer: asyncio.StreamWriter, exchange: h11.Connection, request: h11.Request, answer: _HttpAnswer
) -> None:
    """Write a response one piece at a time, and let other tasks run in between."""
    status = answer.status
    headers = [("Content-Type", _METRICS if status is http.HTTPStatus.OK else _TEXT), ("Connection", "close")]
    body: Iterable[bytes] = answer.pieces
    accepts_gzip = any(name == b"accept-encoding" and b"gzip" in value for name, value in request.headers)
    if accepts_gzip:
        headers.append(("Content-Encoding", "gzip"))
        body = _gzip(answer.pieces)
    writer.write(exchange.send(h11.Response(status_code=status, reason=status.phrase, headers=headers)))
    if request.method != b"HEAD":
        for piece in body:
            if piece:
                writer.write(exchange.send(h11.Data(piece)))
                await writer.drain()
            await asyncio.sleep(0)
    writer.write(exchange.send(h11.EndOfMessage()))


def _gzip(pieces: Iterable[bytes]) -> Iterable[bytes]:
    compressor = zlib.compressobj(level=1, wbits=31)  # the fastest level, in the gzip format
    yield from map(compressor.compress, pieces)
    yield compressor.flush()
