"""Run HTTP health probes over persistent connections, which keeps each probe cheap."""

from __future__ import annotations

import asyncio
import contextlib
import http.client
import os
import ssl
from collections.abc import Iterable
from pathlib import Path
from urllib.parse import urlsplit

import msgspec
from kubefort.errors import describe
from kubefort.model.hosts.status import Condition
from kubefort.system import tls
from kubefort.system.paths import ETCD_DATA

from kubefort_agent.core.components.probes import Probe
from kubefort_agent.core.reconcile.grace import GracePeriods
from kubefort_agent.system.loop_thread import DaemonThreads

TIMEOUT = 3.0
"""Seconds for one attempt. One that times out is repeated, unless the component has failed before."""
WRITES_TO = {"etcd": ETCD_DATA, "kube-apiserver": ETCD_DATA, "kubelet": Path("/var/lib/kubelet")}
MIN_FREE_BYTES = 64 * 2**20
"""etcd's WAL grows by this many bytes at a time, and etcd exits if it cannot."""
MAX_METRICS_BYTES = 8 * 2**20


class ComponentProber:
    """Runs probes in threads and returns one condition per component."""

    def __init__(self, root: Path = Path("/"), grace: GracePeriods | None = None) -> None:
        self._root = root
        self._grace = grace or GracePeriods(root)
        self._connections: dict[str, http.client.HTTPConnection] = {}
        self._threads = DaemonThreads()

    async def check(self, probes: Iterable[Probe]) -> tuple[Condition, ...]:
        loop = asyncio.get_running_loop()
        work = [loop.run_in_executor(self._threads, self._probe, probe) for probe in probes]
        return tuple(weighed(each, self._grace) for each in await asyncio.gather(*work))

    def _probe(self, probe: Probe) -> Condition:
        """Run one probe. If it fails and the component's disk is full, report the full disk as the cause."""
        found = self._get(probe)
        directory = WRITES_TO.get(probe.component)
        if found.ok or directory is None:
            return found
        try:
            disk = os.statvfs(self._rooted(directory))
        except OSError:
            return found
        if disk.f_bfree * disk.f_frsize >= MIN_FREE_BYTES:
            return found
        return msgspec.structs.replace(
            found, message=f"no space left for {directory} (`df -h {directory}`): {found.message}"
        )

    def _get(self, probe: Probe) -> Condition:
        reused = probe.url in self._connections
        found = self._attempt(probe)
        if isinstance(found, Exception) and (
            not self._grace.has_failed(probe.component) if isinstance(found, TimeoutError) else reused
        ):
            found = self._attempt(probe)
        if isinstance(found, Condition):
            return found
        return Condition(probe.component, False, _describe(probe.url, found), unknown=isinstance(found, TimeoutError))

    def _attempt(self, probe: Probe) -> Condition | Exception:
        try:
            return self._request(probe)
        except (OSError, http.client.HTTPException) as error:
            return error

    def _request(self, probe: Probe) -> Condition:
        """Send the request over the open connection or a new one. A connection that fails is closed."""
        url = urlsplit(probe.url)
        connection = self._connections.pop(probe.url, None) or self._connect(probe)
        try:
            connection.request("GET", url.path + (f"?{url.query}" if url.query else ""))
            response = connection.getresponse()
            body = response.read(4096).decode(errors="replace").strip()
        except BaseException:
            connection.close()
            raise
        if response.isclosed() and not response.will_close:
            self._connections[probe.url] = connection
        else:
            connection.close()
        ok = response.status == 200
        message = "" if ok else f"{probe.url}: HTTP {response.status}: {_last_line(body)}"
        return Condition(probe.component, ok, message, unknown=not ok and _only_etcd_failed(body))

    def _connect(self, probe: Probe) -> http.client.HTTPConnection:
        url = urlsplit(probe.url)
        host = url.hostname or "127.0.0.1"
        if url.scheme == "http":
            return http.client.HTTPConnection(host, url.port, timeout=TIMEOUT)
        if probe.ca:
            context = tls.client_context(self._rooted(probe.ca))
        else:
            context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
            context.check_hostname = False
            context.verify_mode = ssl.CERT_NONE
        return http.client.HTTPSConnection(host, url.port, timeout=TIMEOUT, context=context)

    def _rooted(self, path: Path) -> Path:
        return self._root / str(path).lstrip("/")

    def close(self) -> None:
        for connection in self._connections.values():
            with contextlib.suppress(OSError):
                connection.close()


def read_metrics(address: str, timeout: float = 5.0) -> str:
    """Return the Prometheus text that a component serves at HOST:PORT. Raises OSError or HTTPException."""
    with contextlib.closing(http.client.HTTPConnection(address, timeout=timeout)) as connection:
        connection.request("GET", "/metrics")
        return connection.getresponse().read(MAX_METRICS_BYTES).decode(errors="replace")


def weighed(found: Condition, grace: GracePeriods) -> Condition:
    """Take a condition that is `unknown` if its probe timed out, and return it as failed if nothing excuses that."""
    unknown = grace.is_unknown(found.name, ok=found.ok, timed_out=found.unknown)
    return msgspec.structs.replace(found, unknown=unknown)


def _only_etcd_failed(body: str) -> bool:
    """Return whether an API server blames only etcd, which it does after a single timeout of two seconds."""
    failed = {line.split()[0] for line in body.splitlines() if line.startswith("[-]")}
    return bool(failed) and failed <= {"[-]etcd", "[-]etcd-readiness"}


def _describe(url: str, error: Exception) -> str:
    """Describe why a probe got no response."""
    if isinstance(error, ConnectionRefusedError):
        return f"not running (connection refused at {url})"
    if isinstance(error, TimeoutError):
        return f"not responding (no response from {url} within {TIMEOUT:.0f} s)"
    return f"{url}: {describe(error)}"


def _last_line(body: str) -> str:
    failed = [line for line in body.splitlines() if line.startswith("[-]")]
    return "; ".join(failed)[:300] or body[-300:]
