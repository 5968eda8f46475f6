"""Send one HTTPS request to one API server, with a deadline and a limit on the size of the response.

httpx reuses connections, and callers have nothing to close. Connections go to a host's own address, never to the
virtual IP, so a failover leaves none that leads to the wrong server.
"""

import functools
import socket
import ssl
from collections.abc import AsyncGenerator

import httpx
from kubefort.errors import TimedOut, Unavailable
from kubefort.system import tls
from kubefort.system.http import Exchange
from kubefort.system.http import Response as Response
from kubefort.system.http import TooLarge as TooLarge
from kubefort.system.retry import within

SERVER_LISTS_KEPT = 64
IDLE_S = 70.0
"""Longer than the pauses of the controllers at rest, and below the 90 seconds after which the API server closes it."""
IDLE_CONNECTIONS = 64
MAX_RESPONSE_BYTES = 64 * 1024 * 1024
MAX_LINE_BYTES = 16 * 1024 * 1024
# A watch is silent most of the time. These options notice within 8 s that its server has lost power.
_KEEPALIVE = (
    (socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1),
    (socket.IPPROTO_TCP, socket.TCP_KEEPIDLE, 5),
    (socket.IPPROTO_TCP, socket.TCP_KEEPINTVL, 1),
    (socket.IPPROTO_TCP, socket.TCP_KEEPCNT, 3),
)
_HEADERS = {"Accept": "application/json", "Accept-Encoding": "identity", "User-Agent": "kubefort-coordinator"}


@functools.lru_cache(maxsize=2)  # building one takes longer than a request
def client_context(ca_pem: bytes, certificate_pem: bytes, key_pem: bytes) -> ssl.SSLContext:
    """Build a TLS context that trusts only this CA and presents this client certificate."""
    context = tls.client_context(ca_pem.decode())
    context.minimum_version = ssl.TLSVersion.TLSv1_2
    tls.load_client_certificate(context, certificate_pem, key_pem)
    return context


class Connections:
    """What the clients of one coordinator share.

    Attributes:
        pool: Returns httpx's pool of connections for a TLS context, so that new credentials or a new CA never use an
            old connection. The garbage collector closes the idle connections of a pool that is no longer kept.
        responded: For each recent list of servers, the position of the one that responded last.
    """

    def __init__(self) -> None:
        self.pool = functools.lru_cache(maxsize=2)(_new_pool)
        self.responded: dict[tuple[str, ...], int] = {}

    def note_response(self, servers: tuple[str, ...], position: int) -> None:
        """Remember which of the servers has responded."""
        self.responded[servers] = position
        if len(self.responded) > SERVER_LISTS_KEPT:  # each new address of a control-plane host adds lists
            oldest = next(iter(self.responded))
            del self.responded[oldest]


def _new_pool(context: ssl.SSLContext) -> httpx.AsyncHTTPTransport:
    # No limit on active connections: requests to a dead server must not hold up those to the others.
    limits = httpx.Limits(max_connections=None, max_keepalive_connections=IDLE_CONNECTIONS, keepalive_expiry=IDLE_S)
    return httpx.AsyncHTTPTransport(verify=context, limits=limits)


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
    connections: Connections | None = None,
    user: str | None = None,
    max_bytes: int | None = None,
) -> Response:
    """Send one request to `server` ("https://host:port") and read the whole response, whatever its status code.

    `path` is percent-encoded and includes the query. `timeout` is the deadline in seconds for the whole exchange.
    `user` is a user to impersonate. Raises TooLarge for a response above `max_bytes` (default: MAX_RESPONSE_BYTES).
    Raises Unavailable if no complete response arrives; the server may have applied the request anyway.
    """
    headers = {**_HEADERS, "Accept": accept}
    if body:
        headers["Content-Type"] = content_type
    if user:
        headers["Impersonate-User"] = user
    exchange = Exchange(server, path, method, body, headers)
    try:
        return await within(timeout, _send(exchange, context, connections, max_bytes or MAX_RESPONSE_BYTES))
    except TimeoutError as error:
        raise TimedOut(f"request to {server} timed out after {timeout:g} s") from error


async def _send(
    exchange: Exchange, context: ssl.SSLContext, connections: Connections | None, max_bytes: int
) -> Response:
    """Send a request. If it fails on an idle connection, whose host may have restarted, repeat it on a new one."""
    if connections is not None:
        try:
            return await exchange.send(connections.pool(context), max_bytes)
        except Unavailable as error:
            if exchange.has_connected or isinstance(error, TooLarge):
                raise
    return await exchange.send_alone(max_bytes, context)


async def lines(context: ssl.SSLContext, server: str, path: str, timeout: float) -> AsyncGenerator[bytes]:
    """Yield the lines of the response to a GET as they arrive. Raises Unavailable unless the status is 200.

    `timeout` applies only to connecting; the caller limits the duration.
    """
    exchange = Exchange(server, path, headers=_HEADERS, connect_timeout=timeout)
    async with httpx.AsyncHTTPTransport(verify=context) as transport, exchange.stream(transport) as response:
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
