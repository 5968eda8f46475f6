"""Answer one HTTP request on an accepted connection, with Uvicorn and Starlette.

Uvicorn's own server would keep one TLS context for its whole life, hide the client's certificate, and take over the
process's signals. So only its protocol is used.
"""

import asyncio
import socket
import ssl
from collections.abc import Awaitable, Callable
from http import HTTPStatus
from typing import override

import uvicorn
from kubefort.errors import describe_bug
from kubefort.system import log
from starlette.middleware.gzip import GZipMiddleware
from starlette.requests import Request
from starlette.responses import Response
from starlette.types import Receive, Scope, Send
from uvicorn.protocols.http.h11_impl import H11Protocol
from uvicorn.server import ServerState

LOG = log.get("metrics")

REQUEST_BYTES = 8 * 1024

Responder = Callable[[Request, bytes], Awaitable[Response]]
"""Returns the response to a request, given the client's verified certificate (DER)."""


class _OneRequest(H11Protocol):
    """The HTTP side of a connection. `closed` is set when that has ended."""

    def __init__(self, respond: Responder) -> None:
        config = uvicorn.Config(
            GZipMiddleware(self._application, compresslevel=1),
            http="h11",
            ws="none",
            lifespan="off",
            proxy_headers=False,
            h11_max_incomplete_event_size=REQUEST_BYTES,
            # Uvicorn would log each malformed request, without any limit.
            log_config=None,
            log_level="critical",
            access_log=False,
        )
        super().__init__(config, ServerState(), app_state={})
        self.closed = asyncio.Event()
        self._respond = respond
        self._certificate = b""

    @override
    def connection_made(self, transport: asyncio.Transport) -> None:  # type: ignore[override]
        super().connection_made(transport)
        self._certificate = transport.get_extra_info("ssl_object").getpeercert(binary_form=True)

    @override
    def connection_lost(self, exc: Exception | None) -> None:
        self.closed.set()
        super().connection_lost(exc)

    async def _application(self, scope: Scope, receive: Receive, send: Send) -> None:
        try:
            response = await self._respond(Request(scope), self._certificate)
        except Exception as error:  # noqa: BLE001 - Uvicorn's log is off
            LOG.error("cannot answer a scrape", error=describe_bug(error))
            response = Response(status_code=HTTPStatus.INTERNAL_SERVER_ERROR)
        response.headers["Connection"] = "close"
        await response(scope, receive, send)


async def serve(accepted: socket.socket, tls: ssl.SSLContext, respond: Responder) -> None:
    """Do the TLS handshake, answer one request, and close the socket. Raises OSError if the handshake fails."""
    transport, protocol = await asyncio.get_running_loop().connect_accepted_socket(
        lambda: _OneRequest(respond), accepted, ssl=tls
    )
    try:
        await protocol.closed.wait()
        # Work that has begun goes on without its client, so that the next scrape can use the result.
        await asyncio.gather(*protocol.tasks)
    finally:
        transport.abort()
        for task in protocol.tasks:
            task.cancel()
