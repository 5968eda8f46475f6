"""Send one HTTPS request to one API server with httpx, with a deadline and a limit on the size of the response.

Connections are reused, and callers have nothing to close. A request that fails on a reused connection is sent once more
on a new one. Connections go to a host's own address, never to the virtual IP, and an API server that shuts down closes
the idle ones itself. This module follows no redirects, and ignores proxies, CAs and credentials in the environment.
"""

import asyncio
import contextlib
import functools
import logging
import os
import socket
import ssl
import sys
from collections.abc import AsyncGenerator, AsyncIterator
from dataclasses import dataclass
from typing import Any, NamedTuple

from kubefort.errors import TimedOut, Unavailable, describe
from kubefort.system import syscalls, tls
from kubefort.system.retry import within

from kubefort_coordinator.core.util import background

# httpx imports its own command line tool if click and rich are installed. That would cost 5 MB of memory.
sys.modules.setdefault("httpx._main", None)  # type: ignore[arg-type]

import httpx  # noqa: E402

logging.getLogger("httpx").setLevel(logging.WARNING)  # httpx logs every request at level INFO.

SERVER_LISTS_KEPT = 64
IDLE_S = 30.0
"""Well below the 90 seconds after which the API server closes an idle connection."""
MAX_RESPONSE_BYTES = 64 * 1024 * 1024
MAX_LINE_BYTES = 16 * 1024 * 1024
# A watch is silent most of the time. These options notice within 8 s that its server has lost power.
_KEEPALIVE = (
    (socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1),
    (socket.IPPROTO_TCP, socket.TCP_KEEPIDLE, 5),
    (socket.IPPROTO_TCP, socket.TCP_KEEPINTVL, 1),
    (socket.IPPROTO_TCP, socket.TCP_KEEPCNT, 3),
)
# No compression: a small compressed body could expand far beyond MAX_RESPONSE_BYTES.
_HEADERS = {"Accept": "application/json", "Accept-Encoding": "identity", "User-Agent": "kubefort-coordinator"}


class _PoolKey(NamedTuple):
    """What two requests must have in common to share a connection."""

    context: ssl.SSLContext
    server: str


class TooLarge(Unavailable):
    """A response exceeds its limit. Every server would send the same."""


@dataclass(frozen=True)
class Response:
    """The status code and the complete body of an HTTP response."""

    code: int
    body: bytes


@functools.lru_cache(maxsize=2)  # building one takes longer than a request
def client_context(ca_pem: bytes, certificate_pem: bytes, key_pem: bytes) -> ssl.SSLContext:
    """Build a TLS context that trusts only this CA and presents this client certificate.

    The private key is never written to disk.
    """
    context = tls.client_context(ca_pem.decode())
    context.minimum_version = ssl.TLSVersion.TLSv1_2
    # The ssl module loads keys only from files, so use a file that exists only in memory.
    descriptor = syscalls.memfd_create("kubernetes-client")
    try:
        os.write(descriptor, certificate_pem.rstrip() + b"\n" + key_pem)
        context.load_cert_chain(f"/proc/self/fd/{descriptor}")
    finally:
        os.close(descriptor)
    return context


class ConnectionPool:
    """The idle connections of a coordinator's clients. Each closes by itself after IDLE_S seconds.

    A connection belongs to one TLS context, so new credentials or a new CA never use an old one.

    Attributes:
        responded: For each recent list of servers, the position of the one that responded last.
    """

    def __init__(self) -> None:
        self.responded: dict[tuple[str, ...], int] = {}
        # One httpx client for each connection: its own pool closes an idle connection only at the next request.
        self._idle: dict[_PoolKey, dict[httpx.AsyncClient, asyncio.TimerHandle]] = {}

    def note_response(self, servers: tuple[str, ...], position: int) -> None:
        """Remember which of the servers has responded."""
        self.responded[servers] = position
        if len(self.responded) > SERVER_LISTS_KEPT:  # each new address of a control-plane host adds lists
            oldest = next(iter(self.responded))
            del self.responded[oldest]

    def take(self, key: _PoolKey) -> httpx.AsyncClient | None:
        """Remove and return the connection that was used last, if any."""
        client = next(reversed(self._idle.get(key, {})), None)
        if client is not None:
            self._remove(key, client)
        return client

    def keep(self, key: _PoolKey, client: httpx.AsyncClient) -> None:
        """Store a connection for reuse, and close it if it is not taken within IDLE_S seconds."""

        def expire() -> None:
            self._remove(key, client)
            background.start(client.aclose())

        expiry_timer = asyncio.get_running_loop().call_later(IDLE_S, expire)
        self._idle.setdefault(key, {})[client] = expiry_timer

    def _remove(self, key: _PoolKey, client: httpx.AsyncClient) -> None:
        expiry_timer = self._idle[key].pop(client)
        expiry_timer.cancel()
        if not self._idle[key]:
            del self._idle[key]


async def request(
    context: ssl.SSLContext,
    server: str,
    method: str,
    path: str,
    body: bytes = b"",
    *,
    content_type: str = "application/json",
    timeout: float = 10.0,
    accept: str = "application/json",
    connections: ConnectionPool | None = None,
    user: str | None = None,
    max_bytes: int | None = None,
) -> Response:
    """Send one request to `server` ("https://host:port") and read the whole response, whatever its status code.

    `path` is percent-encoded and includes the query. `timeout` is the deadline in seconds for the whole exchange.
    `user` is a user to impersonate. Raises TooLarge for a response above `max_bytes` (default: MAX_RESPONSE_BYTES).
    Raises Unavailable if no complete response arrives; the server may have applied the request anyway.
    """
    pool = connections or ConnectionPool()
    key = _PoolKey(context, server)
    headers = {"Accept": accept}
    if body:
        headers["Content-Type"] = content_type
    if user:
        headers["Impersonate-User"] = user

    async def send(client: httpx.AsyncClient) -> Response:
        async with _open_response(client, server, method, path, body=body, headers=headers) as response:
            content = await _read_body(response, server, max_bytes or MAX_RESPONSE_BYTES)
        pool.keep(key, client)
        return Response(response.status_code, content)

    async def send_on_idle_or_new_connection() -> Response:
        idle_client = pool.take(key)
        if idle_client is not None:
            with contextlib.suppress(httpx.HTTPError, OSError):  # the server may have restarted since
                return await send(idle_client)
        return await send(_new_client(context))

    try:
        return await within(timeout, send_on_idle_or_new_connection())
    except TimeoutError as error:
        raise TimedOut(f"request to {server} timed out after {timeout:g} s") from error
    except (httpx.HTTPError, httpx.InvalidURL, OSError) as error:  # httpx does not wrap every ssl.SSLError.
        raise Unavailable(f"request to {server} failed: {_describe_cause(error)}") from error


async def _read_body(response: httpx.Response, server: str, max_bytes: int) -> bytes:
    chunks: list[bytes] = []
    async for chunk in response.aiter_raw():
        if response.num_bytes_downloaded > max_bytes:
            raise TooLarge(f"the response from {server} exceeds the limit of {max_bytes} bytes")
        chunks.append(chunk)
    return b"".join(chunks)


async def lines(context: ssl.SSLContext, server: str, path: str, timeout: float) -> AsyncGenerator[bytes]:
    """Yield the lines of the response to a GET as they arrive. Raises Unavailable unless the status is 200.

    `timeout` applies only to connecting; the caller limits the duration.
    """
    try:
        async with (
            _new_client(context, timeout) as client,
            _open_response(client, server, "GET", path, body=b"", headers={}) as response,
        ):
            if response.status_code != 200:
                raise Unavailable(f"{server} returned HTTP {response.status_code}")
            connection = response.extensions["network_stream"].get_extra_info("socket")
            for option in _KEEPALIVE:
                connection.setsockopt(*option)
            line = bytearray()
            async for chunk in response.aiter_raw():
                # A line can span chunks. Each piece but the last ends one; the last piece begins the next.
                pieces = chunk.split(b"\n")
                for line_end in pieces[:-1]:
                    yield bytes(line + line_end)
                    line.clear()
                line += pieces[-1]
                if len(line) > MAX_LINE_BYTES:
                    raise TooLarge(f"a line from {server} exceeds the limit of {MAX_LINE_BYTES} bytes")
    except (httpx.HTTPError, httpx.InvalidURL, OSError) as error:
        raise Unavailable(f"request to {server} failed: {_describe_cause(error)}") from error


def _new_client(context: ssl.SSLContext, connect_timeout: float | None = None) -> httpx.AsyncClient:
    timeout = httpx.Timeout(connect_timeout, read=None)
    limits = httpx.Limits(keepalive_expiry=None)
    return httpx.AsyncClient(verify=context, trust_env=False, timeout=timeout, limits=limits, headers=_HEADERS)


@contextlib.asynccontextmanager
async def _open_response(
    client: httpx.AsyncClient, server: str, method: str, path: str, *, body: bytes, headers: dict[str, str]
) -> AsyncIterator[httpx.Response]:
    """Send a request and yield its response. Close the client unless the block ends normally."""
    async with contextlib.AsyncExitStack() as cleanup:
        cleanup.push_async_callback(client.aclose)

        async def trace(event: str, info: dict[str, Any]) -> None:
            # httpx leaves the socket open if the request is cancelled during the TLS handshake.
            if event == "connection.connect_tcp.complete":
                cleanup.push_async_callback(info["return_value"].aclose)

        # "target" sends the path verbatim. httpx would resolve an object named ".." to the namespace that contains it.
        extensions = {"target": path.encode(), "trace": trace}
        async with client.stream(method, server, content=body, headers=headers, extensions=extensions) as response:
            yield response
        cleanup.pop_all()  # the block has ended normally, so the connection stays open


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
