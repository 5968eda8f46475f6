"""Decide which HTTP requests the dashboard answers. Does no I/O.

Other users of this host, and any site that the browser has open, can send requests to a loopback port:

    another local user       needs the session secret, which only a ticket from the terminal buys
    DNS rebinding            the Host header names the attacker's domain
    another site's script    the Origin and Sec-Fetch-Site headers give it away, and it lacks the secret
    another loopback port    would receive a cookie, so the secret travels in the Authorization header instead
"""

import hashlib
import re
import secrets
import time
from collections import deque
from collections.abc import Callable, Mapping
from http import HTTPStatus

TICKET_S = 600.0
MAX_SESSIONS = 100

HEADERS = {
    "Content-Security-Policy": (
        "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self'; connect-src 'self'; base-uri 'none'; "
        "form-action 'none'; frame-ancestors 'none'; require-trusted-types-for 'script'; trusted-types 'none'"
    ),
    "Cache-Control": "no-store",
    "Cross-Origin-Opener-Policy": "same-origin",
    "Cross-Origin-Resource-Policy": "same-origin",
    "Referrer-Policy": "no-referrer",
    "X-Content-Type-Options": "nosniff",
}
"""The headers of every response."""

_LOOPBACK = re.compile(r"(127\.0\.0\.1|localhost|\[::1\])(:[0-9]{1,5})?")
"""Any port, because the two ends of an SSH port forward can differ."""


def refusal(method: str, path: str, headers: Mapping[str, str]) -> HTTPStatus | None:
    """Return the status with which to refuse a request, or None. The names in `headers` are in lower case."""
    host = headers.get("host", "")
    if not _LOOPBACK.fullmatch(host):
        return HTTPStatus.MISDIRECTED_REQUEST
    if method != "GET":
        return HTTPStatus.METHOD_NOT_ALLOWED
    if "origin" in headers and headers["origin"] != f"http://{host}":
        return HTTPStatus.FORBIDDEN
    # Sec-Fetch-Site is "none" for a URL that the user has typed. Another site may link only to the page itself.
    is_from_another_site = headers.get("sec-fetch-site", "none") not in ("same-origin", "none")
    if is_from_another_site and path != "/":
        return HTTPStatus.FORBIDDEN
    return None


class Sessions:
    """Issues one-time tickets, and exchanges each for a session secret. The last MAX_SESSIONS secrets are valid."""

    def __init__(self, clock: Callable[[], float] = time.time) -> None:
        self._clock = clock
        self._ticket_digest: bytes | None = None  # None while there is no unused ticket
        self._ticket_expires = 0.0
        self._secret_digests: deque[bytes] = deque(maxlen=MAX_SESSIONS)

    def new_ticket(self) -> str:
        """Return a ticket that is valid for TICKET_S seconds. It replaces an unused one."""
        ticket = secrets.token_urlsafe(24)
        self._ticket_digest = _digest(f"Bearer {ticket}")
        self._ticket_expires = self._clock() + TICKET_S
        return ticket

    def exchange(self, authorization: str) -> str | None:
        """Use up the ticket in an Authorization header and return a session secret, or None if it is not valid."""
        if _digest(authorization) != self._ticket_digest or self._clock() > self._ticket_expires:
            return None
        secret = secrets.token_urlsafe(32)
        self._ticket_digest = None
        self._secret_digests.append(_digest(f"Bearer {secret}"))
        return secret

    def admits(self, authorization: str) -> bool:
        """Return whether an Authorization header has a session secret."""
        return _digest(authorization) in self._secret_digests


def _digest(text: str) -> bytes:
    """Hash a secret, so that the time of a comparison reveals nothing about it."""
    return hashlib.sha256(text.encode()).digest()
