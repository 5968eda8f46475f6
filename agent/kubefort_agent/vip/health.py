"""Check the health of the local API server with non-blocking HTTP GET requests over one keep-alive TLS connection.

A server is down if the evidence is conclusive: for example, it refuses connections or says that it is shutting down. A
timeout, or an error that all API servers may share, is weaker evidence, and only makes the server slow.
"""

import errno
import os
import re
import socket
import ssl
from enum import Enum, auto
from typing import Literal, NamedTuple

import h11
import msgspec
from kubefort.model.network.vip import HealthStatus, VipHealth

from kubefort_agent.vip.realtime import log_warning

_URL = re.compile(r"(https?)://(\[[0-9a-fA-F:.]+\]|[^/:\[\]\s]+)(?::(\d+))?(/.*)?")
_FAILED_CHECK = re.compile(r"^\[-\](\S+)", re.MULTILINE)
_MAX_BYTES = 65536
_MAX_NAMED_CHECKS = 5
_HTTP_OK = 200
_HTTP_UNAUTHORIZED = 401
_HTTP_FORBIDDEN = 403
_HTTP_TOO_MANY_REQUESTS = 429
# The prefixes of the /readyz checks that fail while an API server stops or starts.
_STOPPING_OR_STARTING = ("shutdown", "poststarthook/")

ETCD_LAG_S = 3.0
"""How much later than another an API server may report that etcd has stalled.

/readyz asks etcd once a second, waits 2 s for it, and repeats the last result meanwhile (newETCD3Check in
k8s.io/apiserver). So a backup's passed checks prove nothing until the holder's have failed for this much longer.
"""


FailureCause = Literal["unknown", "refused", "hung", "http", "tls", "error"]


class HealthCheckResult(msgspec.Struct, frozen=True):
    """The result of one check.

    Attributes:
        cause: Why the check failed, or None if it passed.
        conclusive: Whether the failure shows that the server is down, and not only slow.
        serving: Whether the server failed the check, but can still answer requests: it and its etcd have responded.
    """

    cause: FailureCause | None
    reason: str
    conclusive: bool = False
    serving: bool = False

    @property
    def passed(self) -> bool:
        return self.cause is None


class ReadyzResponse(NamedTuple):
    """An HTTP response to a health check. `code` is 0 if the response is malformed."""

    code: int
    body: str
    keep_alive: bool


class HealthState:
    """Concludes from the results whether the server is down, slow or healthy. Times are in seconds.

    The server is `down` until its first success, and from `fall` conclusive failures until `rise` successes in a row.
    """

    def __init__(self, settings: VipHealth) -> None:
        self.settings = settings
        self.down = True
        self.last_result = HealthCheckResult("unknown", "not checked yet")
        self.checks = 0
        self.failures = 0
        # The number of results in a row that contradict `down`.
        self._streak = 0
        self._passed_at = 0.0
        self._passing_since = 0.0
        # When the server was last known to be able to answer requests.
        self._served_at = 0.0
        # Whether the server has shown a sign of life since its last passed check.
        self._may_wait_for_etcd = False

    def add(self, now: float, result: HealthCheckResult) -> None:
        """Record the result of a check."""
        self.checks += 1
        if result.passed:
            if not self._is_passing(now):
                self._passing_since = now
            self._passed_at = now
            self._served_at = now
            self._may_wait_for_etcd = False
        else:
            self.failures += 1
            if result.serving:
                # What the server says about its etcd may be ETCD_LAG_S old.
                self._served_at = max(self._served_at, now - ETCD_LAG_S)
        self.last_result = result
        self._update_down(result)

    def _update_down(self, result: HealthCheckResult) -> None:
        """Change `down` after enough results in a row that contradict it, or if the very first check has passed."""
        if self.down:
            contradicts = result.passed
            needed_streak = self.settings.rise
        else:
            contradicts = result.conclusive
            needed_streak = self.settings.fall
        self._streak = self._streak + 1 if contradicts else 0

        first_check_passed = result.passed and self.checks == 1
        if self._streak >= needed_streak or first_check_passed:
            self.down = not result.passed
            self._streak = 0

    def assume_up(self, now: float) -> None:
        """Continue where an earlier process found the server up: only evidence makes it slow or down."""
        self.down = False
        self._passed_at = now
        self._served_at = now

    def record_sign_of_life(self, now: float) -> None:
        """Record that the server responded without passing a check. That does not help one that is slow already."""
        if not self.slow(now):
            self._may_wait_for_etcd = True

    def slow(self, now: float) -> bool:
        """Return whether no check has passed for so long that new connections should go to a better server."""
        if self.down:
            return False
        limit_s = self.settings.move_after_s
        if self._may_wait_for_etcd:
            # A stall of etcd affects all servers, but the others may notice it later.
            limit_s += ETCD_LAG_S
        return now - self._passed_at >= limit_s

    def is_unresponsive(self, now: float) -> bool:
        """Return whether the server's open connections will get no answer."""
        # A server that is down but answers with an HTTP error is stopping or starting. It ends its own connections.
        is_dead = self.down and self.last_result.cause != "http"
        return is_dead or now - self._served_at >= self.settings.reset_after_s

    def takeover_delay(self, now: float, *, harmless: bool, returning: bool) -> float | None:
        """Return how long a holder must have been slow before this host takes over, or None if it is no better.

        `harmless` means that all open connections would continue. `returning` means that this host lost the address
        for being slow, so it must pass its checks for longer, or the address could move back and forth.
        """
        if not self.is_steady(now):
            return None
        has_proven_itself = not returning or now - self._passing_since >= self.settings.reset_after_s
        if harmless and has_proven_itself:
            return 0.0
        # Wait until the holder's connections are due to be reset anyway. It has become slow after `move_after_s`.
        return self.settings.reset_after_s - self.settings.move_after_s

    def is_steady(self, now: float) -> bool:
        """Return whether the server has passed all checks for at least `move_after_s`."""
        return not self.down and self._is_passing(now) and now - self._passing_since >= self.settings.move_after_s

    def _is_passing(self, now: float) -> bool:
        """Return whether the last check has passed and is recent. It may be old if this host was paused."""
        return self.last_result.passed and now - self._passed_at <= self.settings.move_after_s / 2

    def status(self, now: float) -> HealthStatus:
        return HealthStatus(
            healthy=not self.down and not self.slow(now),
            cause=self.last_result.cause or "",
            reason=self.last_result.reason,
            checks=self.checks,
            failures=self.failures,
        )


class _CheckPhase(Enum):
    """The phases of one check, in order. A check on a connection that was kept alive starts with SENDING."""

    IDLE = auto()
    CONNECTING = auto()
    HANDSHAKE = auto()
    SENDING = auto()
    RECEIVING = auto()


class HealthChecker:
    """Runs the HTTP check periodically. Call `step` at `deadline`, or when `fileno` is ready.

    Wait for `fileno` to be writable if `wants_write` is true, otherwise readable. The constructor raises ValueError
    for an invalid URL, and OSError or ssl.SSLError for an unusable CA file. `responded` is true if the server has
    completed a TLS handshake or sent an error since the last passed check.
    """

    def __init__(self, settings: VipHealth, now: float) -> None:
        match = _URL.fullmatch(settings.url)
        if match is None:
            raise ValueError(f"invalid health check URL {settings.url!r}")
        scheme, host, port, path = match.groups()
        default_port = 443 if scheme == "https" else 80
        self._host = host.strip("[]")
        self._port = int(port or default_port)
        self._request = (
            f"GET {path or '/'} HTTP/1.1\r\nHost: {host}:{self._port}\r\nUser-Agent: kubefort-vip\r\n\r\n".encode()
        )
        self._tls_context = _tls_context(settings.ca_file) if scheme == "https" else None
        self._server_name = settings.server_name or self._host
        self._settings = settings
        self._interval_s = settings.interval_ms / 1000
        self._timeout_s = settings.timeout_ms / 1000

        # The state of the current check.
        self._socket: socket.socket | None = None
        self._phase = _CheckPhase.IDLE
        self._reused_connection = False
        self._started_at = now
        self._received = b""
        # When the current check times out, or when the next one starts.
        self.deadline = now
        self.wants_write = False
        self.responded = False

    def fileno(self) -> int | None:
        """Return the descriptor of the current check, or None between checks."""
        if self._socket is None or self._phase is _CheckPhase.IDLE:
            return None
        return self._socket.fileno()

    def close(self) -> None:
        self._disconnect()

    def step(self, now: float, *, ready: bool) -> HealthCheckResult | None:
        """Advance without blocking, and return the result if a check finished. `ready` means that `fileno` is ready."""
        if self._phase is _CheckPhase.IDLE:
            if now < self.deadline:
                return None
            self._begin_check(now)
        elif not ready:
            # While a check runs, `deadline` is its timeout. Between checks, it is the start of the next one.
            return self._on_timeout(now) if now >= self.deadline else None

        try:
            return self._advance(now)
        except ssl.SSLWantReadError, BlockingIOError:
            self.wants_write = False
        except ssl.SSLWantWriteError:
            self.wants_write = True
        except ssl.SSLCertVerificationError as error:
            reason = f"cannot verify the server certificate: {error.verify_message}"
            return self._end_check(now, HealthCheckResult("tls", reason, conclusive=True))
        except ConnectionRefusedError:
            reason = f"connection refused on port {self._port}"
            return self._end_check(now, HealthCheckResult("refused", reason, conclusive=True))
        except OSError as error:
            return self._on_disconnect(now, error.strerror or str(error))
        return None

    def _begin_check(self, now: float) -> None:
        self._started_at = now
        self._received = b""
        self.deadline = now + self._timeout_s
        self._reused_connection = self._socket is not None
        if self._reused_connection:
            self._phase = _CheckPhase.SENDING
            return
        self._socket = socket.socket(socket.AF_INET6 if ":" in self._host else socket.AF_INET, socket.SOCK_STREAM)
        self._socket.setblocking(False)  # noqa: FBT003
        self._phase = _CheckPhase.CONNECTING
        self.wants_write = True
        self._socket.connect_ex((self._host, self._port))

    def _advance(self, now: float) -> HealthCheckResult | None:
        """Go through as many phases as possible. If the socket would block, its exception ends the call."""
        assert self._socket is not None
        if self._phase is _CheckPhase.CONNECTING:
            if not _finish_connect(self._socket):
                return None
            self.wants_write = False
            if self._tls_context is None:
                self._phase = _CheckPhase.SENDING
            else:
                self._socket = self._tls_context.wrap_socket(
                    self._socket, server_hostname=self._server_name, do_handshake_on_connect=False
                )
                self._phase = _CheckPhase.HANDSHAKE
        if self._phase is _CheckPhase.HANDSHAKE:
            assert isinstance(self._socket, ssl.SSLSocket)
            self._socket.do_handshake()
            self.responded = True
            self._phase = _CheckPhase.SENDING
        if self._phase is _CheckPhase.SENDING:
            self._socket.send(self._request)
            self.wants_write = False
            self._phase = _CheckPhase.RECEIVING
        return self._receive_response(now, self._socket)

    def _receive_response(self, now: float, connection: socket.socket) -> HealthCheckResult | None:
        """Read until the response is complete. If the socket would block, its exception ends the call."""
        while True:
            data = connection.recv(16384)
            self._received += data
            response = parse_response(self._received, closed=not data)
            if response is not None:
                result = interpret_response(response.code, response.body)
                self.responded = True
                # Reconnect after a failure: a load balancer may route the new connection to a healthy server.
                return self._end_check(now, result, keep_connection=response.keep_alive and result.passed)
            if not data:
                return self._on_disconnect(now, "the server closed the connection before it sent a complete response")
            if len(self._received) > _MAX_BYTES:
                return self._end_check(now, HealthCheckResult("http", f"the response exceeds {_MAX_BYTES} bytes"))

    def _on_timeout(self, now: float) -> HealthCheckResult:
        subject = "connection" if self._phase is _CheckPhase.CONNECTING else "connected, but the response"
        reason = f"{subject} timed out after {self._timeout_s * 1000:.0f} ms"
        return self._end_check(now, HealthCheckResult("hung", reason))

    def _on_disconnect(self, now: float, reason: str) -> HealthCheckResult | None:
        """Fail the check because its connection has ended, or return None if the check is retried."""
        if self._reused_connection and not self._received:
            # A server may close an idle connection at any time, so retry instead of counting a failure.
            self._disconnect()
            self.deadline = now
            return None
        cause: FailureCause = "tls" if self._phase is _CheckPhase.HANDSHAKE else "error"
        return self._end_check(now, HealthCheckResult(cause, reason, conclusive=True))

    def _end_check(self, now: float, result: HealthCheckResult, *, keep_connection: bool = False) -> HealthCheckResult:
        """Schedule the next check, and return the final result: a failure is conclusive if the local etcd is down."""
        if not keep_connection:
            self._disconnect()
        self._phase = _CheckPhase.IDLE
        self.deadline = max(now, self._started_at + self._interval_s)
        if result.passed:
            self._timeout_s = self._settings.timeout_ms / 1000
            self.responded = False
            return result

        self._timeout_s = self._settings.retry_timeout_ms / 1000
        if not result.conclusive and self._settings.etcd is not None:
            etcd_address, etcd_port = self._settings.etcd
            if _refuses_connections(etcd_address, etcd_port):
                # Keep the next check short: the API server would take seconds to report what is already known.
                self._timeout_s = self._interval_s
                return HealthCheckResult("refused", f"etcd refuses connections on port {etcd_port}", conclusive=True)
        return result

    def _disconnect(self) -> None:
        if self._socket is not None:
            self._socket.close()
        self._socket = None
        self._phase = _CheckPhase.IDLE


def _finish_connect(connection: socket.socket) -> bool:
    """Return whether a non-blocking connect has finished. Raises OSError if it has failed."""
    error = connection.getsockopt(socket.SOL_SOCKET, socket.SO_ERROR)
    if error:
        raise OSError(error, os.strerror(error))
    try:
        connection.getpeername()
    except OSError:
        return False
    return True


def parse_response(data: bytes, *, closed: bool = False) -> ReadyzResponse | None:
    """Parse an HTTP response. Return None if it is incomplete. `closed` means that the connection has ended."""
    parser = h11.Connection(h11.CLIENT, max_incomplete_event_size=_MAX_BYTES)
    if data:
        parser.receive_data(data)
    if closed:
        parser.receive_data(b"")
    code = 0
    body = b""
    while True:
        try:
            event = parser.next_event()
        except h11.RemoteProtocolError:
            return None if closed else ReadyzResponse(0, "", keep_alive=False)
        if isinstance(event, h11.Response):
            code = event.status_code
        elif isinstance(event, h11.Data):
            body += event.data
        elif isinstance(event, h11.EndOfMessage):
            keep_alive = parser.their_state is h11.DONE and not closed
            return ReadyzResponse(code, body.decode(errors="replace"), keep_alive)
        else:
            return None


def interpret_response(code: int, body: str) -> HealthCheckResult:
    """Convert a /readyz response to a result. The body has a line "[+]NAME ..." or "[-]NAME ..." for each check."""
    if code == _HTTP_OK:
        return HealthCheckResult(cause=None, reason="HTTP 200")
    failed_checks = _FAILED_CHECK.findall(body)
    if failed_checks:
        conclusive = any(name.startswith(_STOPPING_OR_STARTING) for name in failed_checks)
        # There are two checks of etcd. If etcd is only slow, one of them often passes.
        serving = "[+]etcd" in body
        reason = f"HTTP {code}, failed checks: {', '.join(failed_checks[:_MAX_NAMED_CHECKS])}"
        return HealthCheckResult("http", reason, conclusive=conclusive, serving=serving)
    hint = " (anonymous requests are not allowed)" if code in (_HTTP_UNAUTHORIZED, _HTTP_FORBIDDEN) else ""
    return HealthCheckResult("http", f"HTTP {code}{hint}", serving=code == _HTTP_TOO_MANY_REQUESTS)


def _refuses_connections(address: str, port: int) -> bool:
    """Return whether nothing listens on a port of this host. The kernel knows that before `connect` returns."""
    try:
        with socket.socket(socket.AF_INET6 if ":" in address else socket.AF_INET) as attempt:
            attempt.setblocking(False)  # noqa: FBT003
            error = attempt.connect_ex((address, port))
            return errno.ECONNREFUSED in (error, attempt.getsockopt(socket.SOL_SOCKET, socket.SO_ERROR))
    except OSError:
        return False


def _tls_context(ca_file: str) -> ssl.SSLContext:
    """Return a context that trusts the CA in `ca_file`. If that is empty, it does not verify the server."""
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    if ca_file:
        context.load_verify_locations(ca_file)
    else:
        context.check_hostname = False
        context.verify_mode = ssl.CERT_NONE
    return context


class Eligibility:
    """Decides whether this host may hold the VIP. Without a health check, it always may.

    See HealthState for the conclusions, and HealthChecker for `deadline`, `fileno` and `wants_write`.
    """

    def __init__(self) -> None:
        # Both are None without a health check. The checker is also None if its settings are unusable.
        self._checker: HealthChecker | None = None
        self._state: HealthState | None = None
        self._status = HealthStatus(healthy=True, reason="not checked")
        self.warning: str | None = None

    @property
    def down(self) -> bool:
        return self._state is not None and self._state.down

    @property
    def slow(self) -> bool:
        return not self._status.healthy and not self.down

    @property
    def deadline(self) -> float | None:
        return self._checker.deadline if self._checker else None

    @property
    def wants_write(self) -> bool:
        return self._checker is not None and self._checker.wants_write

    def fileno(self) -> int | None:
        return self._checker.fileno() if self._checker else None

    def configure(self, settings: VipHealth | None, now: float) -> None:
        """Apply new settings, or None for no health check. The current health state stays until the next result."""
        if self._checker is not None:
            self._checker.close()
        self._checker = None
        self.warning = None
        if settings is None:
            self._state = None
            self._status = HealthStatus(healthy=True, reason="not checked")
            return
        if self._state is None:
            self._state = HealthState(settings)
        self._state.settings = settings
        try:
            self._checker = HealthChecker(settings, now)
        except (OSError, ssl.SSLError, ValueError) as error:
            self.warning = f"cannot run the health check: {error}"
            log_warning(self.warning)
            self._state.down = True
        self._status = self._state.status(now)

    def assume_up(self, now: float) -> None:
        if self._state is not None and self._checker is not None:
            self._state.assume_up(now)
            self._status = self._state.status(now)

    def step(self, now: float, *, ready: bool) -> str | None:
        """Advance the health check. If `down` or `slow` has changed, return a message that describes the change."""
        if self._checker is None or self._state is None:  # no health check is configured
            return None

        was_down = self.down
        was_slow = self.slow

        result = self._checker.step(now, ready=ready)
        if result is not None:
            self._state.add(now, result)
        if self._checker.responded:
            self._state.record_sign_of_life(now)
        self._status = self._state.status(now)

        if self.down == was_down and self.slow == was_slow:
            return None
        if self.down:
            return f"health check failed: {self._status.reason}"
        if self.slow:
            return f"health check is slow to pass: {self._status.reason}"
        return f"health check passed: {self._status.reason}"

    def is_unresponsive(self, now: float) -> bool:
        return self._state is not None and self._state.is_unresponsive(now)

    def is_steady(self, now: float) -> bool:
        return self._state is not None and self._state.is_steady(now)

    def takeover_delay(self, now: float, *, harmless: bool, returning: bool) -> float | None:
        return self._state.takeover_delay(now, harmless=harmless, returning=returning) if self._state else None

    def status(self) -> HealthStatus:
        return self._status
