"""Run HTTP health probes over persistent connections, which keeps each probe cheap."""

from __future__ import annotations

import asyncio
import contextlib
import http.client
import os
import ssl
from collections.abc import Iterable
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from urllib.parse import urlsplit

import msgspec
from kubefort.model.status import Condition
from kubefort.system import tls
from kubefort.system.paths import ETCD_DATA

from kubefort_agent.components.probes import Probe

TIMEOUT = 3.0
WRITES_TO = {"etcd": ETCD_DATA, "kube-apiserver": ETCD_DATA, "kubelet": Path("/var/lib/kubelet")}
MIN_FREE_BYTES = 64 * 2**20
"""etcd's WAL grows by this many bytes at a time, and etcd exits if it cannot."""


class Prober:
    """Runs probes in a thread pool and returns one condition per component."""

    def __init__(self, root: Path = Path("/"), threads: int = 4) -> None:
        self._root = root
        self._connections: dict[str, http.client.HTTPConnection] = {}
        self._threads = ThreadPoolExecutor(threads, thread_name_prefix="probe")

    async def check(self, probes: Iterable[Probe]) -> tuple[Condition, ...]:
        loop = asyncio.get_running_loop()
        work = [loop.run_in_executor(self._threads, self._probe, probe) for probe in probes]
        return tuple(await asyncio.gather(*work))

    def _probe(self, probe: Probe) -> Condition:
        """Run one probe. If it fails and the component's disk is full, report the full disk as the cause."""
        found, directory = self._get(probe), WRITES_TO.get(probe.component)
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
        fresh = probe.url not in self._connections
        try:
            return self._request(probe)
        except (OSError, http.client.HTTPException) as error:
            if fresh:
                return Condition(probe.component, False, _describe(probe.url, error))
        try:
            return self._request(probe)
        except (OSError, http.client.HTTPException) as error:
            return Condition(probe.component, False, _describe(probe.url, error))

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
        return Condition(probe.component, ok, "" if ok else f"{probe.url}: HTTP {response.status}: {_last_line(body)}")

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
        self._threads.shutdown(wait=False, cancel_futures=True)
        for connection in self._connections.values():
            with contextlib.suppress(OSError):
                connection.close()


def _describe(url: str, error: Exception) -> str:
    """Describe why a probe got no response."""
    if isinstance(error, ConnectionRefusedError):
        return f"not running (connection refused at {url})"
    if isinstance(error, TimeoutError):
        return f"not responding (no response from {url} within {TIMEOUT:.0f} s)"
    return f"{url}: {error or type(error).__name__}"


def _last_line(body: str) -> str:
    failed = [line for line in body.splitlines() if line.startswith("[-]")]
    return "; ".join(failed)[:300] or body[-300:]
