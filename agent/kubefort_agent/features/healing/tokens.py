"""Have kubelet replace the service account tokens that pods got while the API server's clock was ahead.

The API server rejects such a token until its start time, and kubelet keeps it until it is about to expire
(kubernetes#123415). kubelet caches tokens only in memory, so a restart replaces them. Pods keep running.
"""

from __future__ import annotations

import base64
import contextlib
import email.utils
import http.client
import time

import msgspec
from kubefort.system import paths, tls
from kubefort.system.retry import backoff

from kubefort_agent.core.components import kubelet
from kubefort_agent.core.components.component import Context
from kubefort_agent.core.reconcile.report import is_paused
from kubefort_agent.core.resources.starts import forget_start
from kubefort_agent.core.watchers.watcher import HostWatcher, Scope
from kubefort_agent.system import Host, facts

TIMEOUT_S = 3.0
LEEWAY_S = 60.0
"""The API server accepts a token this long before its start time."""
MAX_TOKEN_BYTES = 16 << 10
TOKENS = "pods/*/volumes/kubernetes.io~projected/*/token"


def _start_times(host: Host) -> set[float]:
    """Return the Unix times from which the pods' tokens are valid (RFC 7519, section 4.1.5). Blocks."""
    found = set()
    for path in host.path(paths.KUBELET).glob(TOKENS):
        with contextlib.suppress(OSError, ValueError, LookupError, RecursionError), path.open("rb") as file:
            claims = base64.urlsafe_b64decode(file.read(MAX_TOKEN_BYTES).split(b".")[1] + b"==")
            found.add(msgspec.convert(msgspec.json.decode(claims, type=dict)["nbf"], float))
    return found


def api_server_time(host: Host, server: str) -> float:
    """Return the Unix time on the clock of the API server at a URL. Blocks.

    Raises OSError, ValueError or HTTPException.
    """
    context, address = tls.client_context(host.path(paths.PKI / "ca.crt")), server.removeprefix("https://")
    with contextlib.closing(http.client.HTTPSConnection(address, timeout=TIMEOUT_S, context=context)) as connection:
        connection.request("GET", "/version")  # a refusal has the header too
        return email.utils.parsedate_to_datetime(connection.getresponse().getheader("Date", "")).timestamp()


class TokenWatcher(HostWatcher):
    """Requests a restart of kubelet, once for each token, and ever more rarely: a pod can bring a forged token."""

    name, delay_s, interval_s, repairs = "pod-tokens", 20.0, 20.0, True

    def __init__(self, scope: Scope) -> None:
        super().__init__(scope)
        self._handled: set[float] = set()
        self._pauses, self._next_restart = backoff(600.0, 86400.0), 0.0

    async def check(self) -> None:
        """Check once. Raises the errors of `api_server_time`."""
        spec = self._spec_to_heal()
        if spec is None or not spec.reaches("node") or is_paused(spec) or time.monotonic() < self._next_restart:
            return
        starts = _start_times(self._host)
        latest = max(starts - self._handled, default=0.0)
        if latest <= time.time() + LEEWAY_S:
            return
        # A restart does not help if this host's clock is behind, or while that of the API server is still ahead.
        server = kubelet.api_server(Context(spec, facts.HostFacts()))
        if latest > api_server_time(self._host, server) + LEEWAY_S:
            forget_start(self._host, kubelet.UNIT)
            self._handled, self._next_restart = starts, time.monotonic() + next(self._pauses)
            message = "restarting kubelet, because pods have service account tokens that are not valid yet"
            self._report.event("ClockSetBack", message, kind="Warning")
