"""Check the health of the local API server with non-blocking HTTP GET requests over one keep-alive TLS connection.

A server is down if the evidence is conclusive: for example, it refuses connections or says that it is shutting down. A
timeout, or an error that all API servers may share, is weaker evidence, and only makes the server slow.
"""

from __future__ import annotations

import errno
import os
import re
import socket
import ssl

import msgspec
from kubefort.model.network.vip import HealthStatus, VipHealth
from kubefort.model.text import is_number

from kubefort_agent.vip.realtime import log

_URL = re.compile(r"(https?)://(\[[0-9a-fA-F:.]+\]|[^/:\[\]\s]+)(?::(\d+))?(/.*)?")
_FAILED_CHECK = re.compile(r"^\[-\](\S+)", re.MULTILINE)
_MAX_BYTES = 65536
_STOPPING_OR_STARTING = ("shutdown", "poststarthook/")

ETCD_LAG_S = 3.0
"""How much later than another an API server may report that etcd has stalled.

/readyz asks etcd once a second, waits 2 s for it, and repeats the last result meanwhile (newETCD3Check in
k8s.io/apiserver). So a backup's passed checks prove nothing until the holder's have failed for this much longer.
"""


class HealthCheckResult(msgspec.Struct, frozen=True):
    """The result of one check. `cause` is a HealthStatus.cause, and is empty if the check passed.

    `serving` means that the server failed the check, but can still answer requests: it and its etcd have responded.
    """

    cause: str
    reason: str
    conclusive: bool = False
    serving: bool = False


class HealthState:
    """Concludes from the results whether the server is down, slow or healthy. Times are in seconds.

    The server is `down` until its first success, and from `fall` conclusive failures until `rise` successes in a row.
    """

    def __init__(self, settings: VipHealth) -> None:
        self.settings = settings
        self.down = True
        self.last = HealthCheckResult("unknown", "not checked yet")
        self.checks = self.failures = 0
        self._streak = 0
        self._passed_at = self._served_at = self._steady_since = 0.0
        self._running = False

    def add(self, now: float, result: HealthCheckResult) -> None:
        passed = not result.cause
        self.checks += 1
        self.failures += not passed
        if passed:
            self._steady_since = self._steady_since if self._passing(now) else now
            self._passed_at = now
            self._served_at = now
            self._running = False
        elif result.serving:
            self._served_at = max(self._served_at, now - ETCD_LAG_S)
        self.last = result
        self._streak = self._streak + 1 if (passed if self.down else result.conclusive) else 0
        if self._streak >= (self.settings.rise if self.down else self.settings.fall) or (passed and self.checks == 1):
            self.down = not passed
            self._streak = 0

    def assume_up(self, now: float) -> None:
        """Continue where an earlier process found the server up: only evidence makes it slow or down."""
        self.down = False
        self._passed_at = now
        self._served_at = now

    def responded(self, now: float) -> None:
        """Note a sign of life during a failed check or after it. The server runs, so it may be waiting for etcd."""
        self._running |= not self.slow(now)

    def slow(self, now: float) -> bool:
        """Return whether no check has passed for so long that new connections should go to a better server."""
        return not self.down and now - self._passed_at >= self.settings.move_after_s + self._running * ETCD_LAG_S

    def hopeless(self, now: float) -> bool:
        """Return whether open connections will get no answer. A server that shuts down ends its own."""
        return (self.down and self.last.cause != "http") or now - self._served_at >= self.settings.reset_after_s

    def takeover_delay(self, now: float, *, harmless: bool, returning: bool) -> float | None:
        """Return how long a holder must have been slow before this host takes over, or None if it is no better.

        `harmless` means that all open connections would continue. `returning` means that this host lost the address
        for being slow, so it must pass its checks for longer, or the address could move back and forth.
        """
        move = self.settings.move_after_s
        reset = self.settings.reset_after_s
        steady = now - self._steady_since
        if self.down or not self._passing(now) or steady < move:
            return None
        return 0.0 if harmless and (not returning or steady >= reset) else reset - move

    def _passing(self, now: float) -> bool:
        return not self.last.cause and now - self._passed_at <= self.settings.move_after_s / 2

    def status(self, now: float) -> HealthStatus:
        return HealthStatus(
            healthy=not self.down and not self.slow(now),
            cause=self.last.cause,  # type: ignore[arg-type]
            reason=self.last.reason,
            checks=self.checks,
            failures=self.failures,
        )


class HealthChecker:
    """Runs the HTTP check periodically. Call `step` at `deadline`, or when `fileno` (-1 if idle) is ready.

    Wait for `fileno` to be writable if `wants_write` is true, otherwise readable. The constructor raises ValueError
    for an invalid URL, and OSError or ssl.SSLError for an unusable CA file. `responded` is true if the server has
    completed a TLS handshake or sent an error since the last passed check.
    """

    def __init__(self, settings: VipHealth, now: float) -> None:
        match = _URL.fullmatch(settings.url)
        if match is None:
            raise ValueError(f"invalid health check URL {settings.url!r}")
        scheme, host, port, path = match.groups()
        self._host = host.strip("[]")
        self._port = int(port or (443 if scheme == "https" else 80))
        self._request = (
            f"GET {path or '/'} HTTP/1.1\r\nHost: {host}:{self._port}\r\nUser-Agent: kubefort-vip\r\n\r\n".encode()
        )
        self._context = _context(settings.ca_file) if scheme == "https" else None
        self._server_name = settings.server_name or self._host
        self._settings = settings
        self._interval = settings.interval_ms / 1000
        self._timeout = settings.timeout_ms / 1000
        self.responded = False
        self._socket: socket.socket | None = None
        self._phase = "idle"
        self._reused = False
        self._started = now
        self._received = b""
        self.deadline = now
        self.wants_write = False

    def fileno(self) -> int:
        return self._socket.fileno() if self._socket is not None and self._phase != "idle" else -1

    def close(self) -> None:
        self._disconnect()

    def step(self, now: float, ready: bool) -> HealthCheckResult | None:
        """Advance without blocking, and return a Result if a check finished. `ready` means that `fileno` is ready."""
        if self._phase == "idle":
            if now < self.deadline:
                return None
            self._begin(now)
        elif now >= self.deadline and not ready:
            what = "connection" if self._phase == "connecting" else "connected, but the response"
            return self._end(now, HealthCheckResult("hung", f"{what} timed out after {self._timeout * 1000:.0f} ms"))
        elif not ready:
            return None
        try:
            return self._advance(now)
        except (ssl.SSLWantReadError, BlockingIOError):
            self.wants_write = False
        except ssl.SSLWantWriteError:
            self.wants_write = True
        except ssl.SSLCertVerificationError as error:
            reason = f"cannot verify the server certificate: {error.verify_message}"
            return self._end(now, HealthCheckResult("tls", reason, conclusive=True))
        except ConnectionRefusedError:
            return self._end(
                now, HealthCheckResult("refused", f"connection refused on port {self._port}", conclusive=True)
            )
        except OSError as error:
            return self._on_disconnect(now, error.strerror or str(error))
        return None

    def _begin(self, now: float) -> None:
        self._started = now
        self._received = b""
        self.deadline = now + self._timeout
        self._reused = self._socket is not None
        if self._socket is None:
            self._socket = socket.socket(socket.AF_INET6 if ":" in self._host else socket.AF_INET, socket.SOCK_STREAM)
            self._socket.setblocking(False)
            self._phase = "connecting"
            self.wants_write = True
            self._socket.connect_ex((self._host, self._port))
        else:
            self._phase = "sending"

    def _advance(self, now: float) -> HealthCheckResult | None:
        assert self._socket is not None
        if self._phase == "connecting":
            error = self._socket.getsockopt(socket.SOL_SOCKET, socket.SO_ERROR)
            if error == 0:
                try:
                    self._socket.getpeername()
                except OSError:
                    return None
            else:
                raise OSError(error, os.strerror(error))
            self.wants_write = False
            self._phase = "sending"
            if self._context is not None:
                self._socket = self._context.wrap_socket(
                    self._socket, server_hostname=self._server_name, do_handshake_on_connect=False
                )
                self._phase = "handshake"
        if self._phase == "handshake":
            assert isinstance(self._socket, ssl.SSLSocket)
            self._socket.do_handshake()
            self.responded = True
            self._phase = "sending"
        if self._phase == "sending":
            self._socket.send(self._request)
            self.wants_write = False
            self._phase = "receiving"
        while self._phase == "receiving":
            data = self._socket.recv(16384)
            if not data:
                return self._on_disconnect(now, "the server closed the connection before it sent a complete response")
            self._received += data
            response = parse_response(self._received)
            if response is not None:
                result = interpret_response(*response[:2])
                self.responded = True
                # Reconnect after a failure: a load balancer may route the new connection to a healthy server.
                return self._end(now, result, keep=response[2] and not result.cause)
            if len(self._received) > _MAX_BYTES:
                return self._end(now, HealthCheckResult("http", f"the response exceeds {_MAX_BYTES} bytes"))
        return None

    def _on_disconnect(self, now: float, why: str) -> HealthCheckResult | None:
        if self._reused and not self._received:
            # A server may close an idle connection at any time, so retry instead of counting a failure.
            self._disconnect()
            self._phase = "idle"
            self.deadline = now
            return None
        cause = "tls" if self._phase == "handshake" else "error"
        return self._end(now, HealthCheckResult(cause, why, conclusive=True))

    def _end(self, now: float, result: HealthCheckResult, keep: bool = False) -> HealthCheckResult:
        if not keep:
            self._disconnect()
        self._phase = "idle"
        self.deadline = max(now, self._started + self._interval)
        self._timeout = (self._settings.retry_timeout_ms if result.cause else self._settings.timeout_ms) / 1000
        if not result.cause:
            self.responded = False
        elif not result.conclusive and self._settings.etcd is not None and _refuses(*self._settings.etcd):
            # The API server would take seconds to say so again, and etcd has already been asked.
            self._timeout = self._interval
            return HealthCheckResult(
                "refused", f"etcd refuses connections on port {self._settings.etcd[1]}", conclusive=True
            )
        return result

    def _disconnect(self) -> None:
        if self._socket is not None:
            self._socket.close()
        self._socket = None
        self._phase = "idle"


def parse_response(data: bytes) -> tuple[int, str, bool] | None:
    """Parse an HTTP/1.1 response into (status code, body, keep-alive). Return None if it is still incomplete."""
    head, separator, body = data.partition(b"\r\n\r\n")
    if not separator:
        return None
    lines = head.decode("latin-1").split("\r\n")
    parts = lines[0].split(" ", 2)
    code = int(parts[1]) if len(parts) > 1 and is_number(parts[1]) else 0
    headers = {name.strip().lower(): value.strip() for name, _, value in (line.partition(":") for line in lines[1:])}
    keep = headers.get("connection", "").lower() != "close" and parts[0] == "HTTP/1.1"
    length = headers.get("content-length", "")
    if is_number(length):
        return (code, body.decode(errors="replace"), keep) if len(body) >= int(length) else None
    if "chunked" in headers.get("transfer-encoding", "").lower():
        return (code, body.decode(errors="replace"), keep) if body.endswith(b"0\r\n\r\n") else None
    return code, body.decode(errors="replace"), False


def interpret_response(code: int, body: str) -> HealthCheckResult:
    """Convert a /readyz response to a Result that names the failed checks."""
    if code == 200:
        return HealthCheckResult("", "HTTP 200")
    failed = _FAILED_CHECK.findall(body)
    if failed:
        conclusive = any(name.startswith(_STOPPING_OR_STARTING) for name in failed)
        # There are two checks of etcd. If etcd is only slow, one of them often passes.
        serving = "[+]etcd" in body
        return HealthCheckResult("http", f"HTTP {code}, failed checks: {', '.join(failed[:5])}", conclusive, serving)
    hint = " (anonymous requests are not allowed)" if code in (401, 403) else ""
    return HealthCheckResult("http", f"HTTP {code}{hint}", serving=code == 429)


def _refuses(address: str, port: int) -> bool:
    """Return whether nothing listens on a port of this host. The kernel knows that before `connect` returns."""
    try:
        with socket.socket(socket.AF_INET6 if ":" in address else socket.AF_INET) as attempt:
            attempt.setblocking(False)
            error = attempt.connect_ex((address, port))
            return errno.ECONNREFUSED in (error, attempt.getsockopt(socket.SOL_SOCKET, socket.SO_ERROR))
    except OSError:
        return False


def _context(ca_file: str) -> ssl.SSLContext:
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    if ca_file:
        context.load_verify_locations(ca_file)
    else:
        context.check_hostname = False
        context.verify_mode = ssl.CERT_NONE
    return context


class Eligibility:
    """Decides whether this host may hold the VIP. Without a health check, it always may.

    See HealthState for the conclusions, and Probe for `deadline`, `fileno` and `wants_write`.
    """

    def __init__(self) -> None:
        self._probe: HealthChecker | None = None
        self._state: HealthState | None = None
        self._status = HealthStatus(healthy=True, reason="not checked")
        self.warning = ""

    @property
    def down(self) -> bool:
        return self._state is not None and self._state.down

    @property
    def slow(self) -> bool:
        return not self._status.healthy and not self.down

    @property
    def deadline(self) -> float | None:
        return self._probe.deadline if self._probe else None

    @property
    def wants_write(self) -> bool:
        return self._probe is not None and self._probe.wants_write

    def fileno(self) -> int:
        return self._probe.fileno() if self._probe else -1

    def configure(self, settings: VipHealth | None, now: float) -> None:
        """Apply new health check settings. The current health state stays until the next result."""
        if self._probe is not None:
            self._probe.close()
        self._probe = None
        self.warning = ""
        if settings is None:
            self._state = None
            self._status = HealthStatus(healthy=True, reason="not checked")
            return
        self._state = self._state or HealthState(settings)
        self._state.settings = settings
        try:
            self._probe = HealthChecker(settings, now)
        except (OSError, ssl.SSLError, ValueError) as error:
            self.warning = f"cannot run the health check: {error}"
            log(4, self.warning)
            self._state.down = True
        self._status = self._state.status(now)

    def assume_up(self, now: float) -> None:
        if self._state is not None and self._probe is not None:
            self._state.assume_up(now)
            self._status = self._state.status(now)

    def step(self, now: float, ready: bool) -> str:
        """Advance the health check. Return a message if `down` or `slow` changed, otherwise an empty string."""
        if self._probe is None or self._state is None:
            return ""
        before = self.down, self.slow
        if (result := self._probe.step(now, ready)) is not None:
            self._state.add(now, result)
        if self._probe.responded:
            self._state.responded(now)
        self._status = self._state.status(now)
        if (self.down, self.slow) == before:
            return ""
        what = "failed" if self.down else "is slow to pass" if self.slow else "passed"
        return f"health check {what}: {self._status.reason}"

    def hopeless(self, now: float) -> bool:
        return self._state is not None and self._state.hopeless(now)

    def takeover_delay(self, now: float, *, harmless: bool, returning: bool) -> float | None:
        return self._state.takeover_delay(now, harmless=harmless, returning=returning) if self._state else None

    def status(self) -> HealthStatus:
        return self._status
