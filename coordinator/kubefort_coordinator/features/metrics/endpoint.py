"""Serve GET /metrics over mutual TLS, on the leader and on followers, behind the listener that guards the other ports.

It is the only port of a follower, so it also serves the replica's status to kfctl on the other control-plane hosts.
A connection carries one request, so every scrape is checked against the current CAs and revocations.
"""

from __future__ import annotations

import asyncio
import contextlib
import http
import os
import socket
import tempfile
import zlib
from collections.abc import Iterable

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
from kubefort_coordinator.features.replication.leadership import LeaderElection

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
        self._turn = asyncio.Lock()
        self._recent: tuple[Coordinator, list[bytes]] | None = None

    async def check(self) -> None:
        """Serve until cancelled. Raises an error if the port is in use: the coordinator works without its metrics."""
        loop = asyncio.get_running_loop()
        tasks = set[asyncio.Task[None]]()
        with contextlib.ExitStack() as stack:
            public = stack.enter_context(listen_on(self._election.listen, self.port))
            private = stack.enter_context(socket.socket(socket.AF_UNIX))
            with tempfile.TemporaryDirectory(dir=os.environ.get("RUNTIME_DIRECTORY")) as directory:
                private.bind(f"{directory}/metrics")
                descriptor = os.open(f"{directory}/metrics", os.O_PATH)
            stack.callback(os.close, descriptor)
            private.listen(128)
            private.setblocking(False)
            listener = FairListener(public, f"/proc/self/fd/{descriptor}", LIMITS, is_worker=lambda _: False)
            stack.callback(listener.close)
            stack.callback(self.listening.clear)
            listener.start()
            self.port = listener.port
            self.listening.set()
            try:
                while True:
                    accepted, peer = await loop.sock_accept(private)
                    task = asyncio.create_task(self._handle(accepted, listener, bytes(peer)[1:].decode()))
                    tasks.add(task)
                    task.add_done_callback(tasks.discard)
            finally:
                for task in tasks:
                    task.cancel()

    async def _handle(self, accepted: socket.socket, listener: FairListener, name: str) -> None:
        loop = asyncio.get_running_loop()
        reader = asyncio.StreamReader(REQUEST_BYTES)
        if (connection := listener.connections.get(name)) is None:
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
        exchange = h11.Connection(h11.SERVER)
        exchange.receive_data(await reader.readuntil(b"\r\n\r\n"))
        request = exchange.next_event()
        if not isinstance(request, h11.Request):
            raise EOFError
        certificate = writer.get_extra_info("ssl_object").getpeercert(binary_form=True)
        status = http.HTTPStatus.OK
        pieces = list[bytes]()
        path = request.target.partition(b"?")[0]
        try:
            caller = self._trust.authorize(certificate, connection.address, path)
            if not connection.closed:
                listener.recognise(connection, caller.name, caller.key, SCRAPER)
            if connection.closed:
                return
            if path not in (b"/metrics", STATUS_PATH):
                status = http.HTTPStatus.NOT_FOUND
                pieces = [b"the metrics are at /metrics\n"]
            elif request.method != b"GET":
                status = http.HTTPStatus.METHOD_NOT_ALLOWED
            elif path == STATUS_PATH:
                pieces = [document.encode(self._trust.status()) + b"\n"]
            else:
                pieces = await self._render(identity.load_certificate(certificate).not_valid_after_utc.timestamp())
        except KubefortError as error:
            self._log.warning("scrape refused", connection.address, error=error.message)
            status = http.HTTPStatus.FORBIDDEN if isinstance(error, Refused) else http.HTTPStatus.SERVICE_UNAVAILABLE
            pieces = [f"{error.message}\n".encode()]
        headers = [("Content-Type", _METRICS if status is http.HTTPStatus.OK else _TEXT), ("Connection", "close")]
        body: Iterable[bytes] = pieces
        if any(name == b"accept-encoding" and b"gzip" in value for name, value in request.headers):
            headers.append(("Content-Encoding", "gzip"))
            body = _gzip(pieces)
        writer.write(exchange.send(h11.Response(status_code=status, reason=status.phrase, headers=headers)))
        for piece in body if request.method != b"HEAD" else ():
            if piece:
                writer.write(exchange.send(h11.Data(piece)))
                await writer.drain()
            await asyncio.sleep(0)
        writer.write(exchange.send(h11.EndOfMessage()))

    async def _render(self, client_expiry: float) -> list[bytes]:
        from kubefort_coordinator.features.metrics import collect  # prometheus_client, only if someone scrapes

        fleet: list[bytes] = []
        async with self._turn:
            if (coordinator := self._election.serving) is not None:
                if self._recent is None or self._recent[0] is not coordinator:
                    self._recent = coordinator, await collect.fleet(coordinator)
                    reuse_s = REUSE_S_PER_BYTE * sum(map(len, self._recent[1]))
                    asyncio.get_running_loop().call_later(reuse_s, self._forget)
                fleet = self._recent[1] if self._election.serving is coordinator else []
        own = collect.own(self._election.directory, self._election.server, client_expiry)
        return [collect.process(), *collect.Page().add(own).pieces(), *fleet]

    def _forget(self) -> None:
        self._recent = None


def _gzip(pieces: Iterable[bytes]) -> Iterable[bytes]:
    compressor = zlib.compressobj(1, wbits=31)
    yield from map(compressor.compress, pieces)
    yield compressor.flush()
