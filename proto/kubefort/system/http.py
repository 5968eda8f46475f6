"""Send an HTTP request with httpx, and limit the size of the response. The caller sets the deadline.

Requests go straight to one of httpx's transports, which follow no redirects, keep no cookies, decompress nothing, and
ignore proxies and credentials in the environment.
"""

import contextlib
import os
import ssl
from collections.abc import AsyncIterator, Mapping
from dataclasses import dataclass, field
from typing import Any

lazy import httpx

from kubefort.errors import Unavailable, describe


class TooLarge(Unavailable):
    """A response exceeds its limit."""


@dataclass(frozen=True)
class Response:
    """The status code and the complete body of an HTTP response."""

    code: int
    body: bytes


@dataclass
class Exchange:
    """One request. Its methods raise Unavailable if no complete response arrives.

    Attributes:
        server: Such as "https://host:port".
        path: Percent-encoded, with the query.
        server_name: The name in the server's certificate, if that is not the host in `server`.
        has_connected: Whether the transport has tried to open a connection, instead of using an idle one.
    """

    server: str
    path: str
    method: str = "GET"
    body: bytes = b""
    headers: Mapping[str, str] = field(default_factory=dict)
    server_name: str | None = None
    connect_timeout: float | None = None
    has_connected: bool = field(default=False, init=False)
    _tcp_stream: Any = field(default=None, init=False)

    async def send(self, transport: httpx.AsyncHTTPTransport, max_bytes: int) -> Response:
        """Return the whole response, whatever its status code. Raises TooLarge for a body above `max_bytes`."""
        chunks: list[bytes] = []
        async with self.stream(transport) as response:
            async for chunk in response.aiter_raw():
                if response.num_bytes_downloaded > max_bytes:
                    raise TooLarge(f"the response from {self.server} exceeds the limit of {max_bytes} bytes")
                chunks.append(chunk)
        return Response(response.status_code, b"".join(chunks))

    async def send_alone(self, max_bytes: int, tls: ssl.SSLContext | None = None) -> Response:
        """Like `send`, on a new connection that is then closed. An HTTPS server needs `tls`."""
        # A new context trusts no CA. Without one, httpx would load its own CAs, even for plain HTTP.
        async with httpx.AsyncHTTPTransport(verify=tls or ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)) as transport:
            return await self.send(transport, max_bytes)

    @contextlib.asynccontextmanager
    async def stream(self, transport: httpx.AsyncHTTPTransport) -> AsyncIterator[httpx.Response]:
        """Yield the response as soon as its headers have arrived."""
        extensions = {
            # Sent verbatim. httpx would resolve an object named ".." to the namespace that contains it.
            "target": self.path.encode(),
            "sni_hostname": self.server_name,
            "timeout": {"connect": self.connect_timeout},
            "trace": self._trace,
        }
        try:
            request = httpx.Request(
                self.method, self.server, content=self.body, headers=self.headers, extensions=extensions
            )
            async with contextlib.aclosing(await transport.handle_async_request(request)) as response:
                yield response
        except (httpx.HTTPError, httpx.InvalidURL, OSError) as error:  # httpx does not wrap every ssl.SSLError.
            raise Unavailable(f"request to {self.server} failed: {_describe_cause(error)}") from error

    async def _trace(self, event: str, info: dict[str, Any]) -> None:
        if event == "connection.connect_tcp.started":
            self.has_connected = True
        elif event == "connection.connect_tcp.complete":
            self._tcp_stream = info["return_value"]
        elif event == "connection.start_tls.failed":
            await self._tcp_stream.aclose()  # httpx leaves the socket open if the handshake is cancelled


def _describe_cause(error: BaseException) -> str:
    """Describe the TLS or socket error behind an httpx error, whose own message is often generic or empty."""
    cause: BaseException | None = error
    while cause:
        if isinstance(cause, ssl.SSLCertVerificationError):
            return f"cannot verify the server certificate: {cause.verify_message}"
        if isinstance(cause, ssl.SSLError):
            return str(cause)
        if isinstance(cause, OSError) and cause.errno:
            return os.strerror(cause.errno) if cause.errno > 0 else str(cause)  # Resolver errors are negative.
        cause = cause.__cause__ or cause.__context__
    return describe(error)
