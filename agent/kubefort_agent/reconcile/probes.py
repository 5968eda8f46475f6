"""Are the components well? HTTP GETs over connections that are kept, so that a look costs next to nothing."""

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
from kubefort.system.paths import ETCD_DATA

from kubefort_agent.components.probes import Probe

TIMEOUT = 3.0
WRITES_TO = {"etcd": ETCD_DATA, "kube-apiserver": ETCD_DATA, "kubelet": Path("/var/lib/kubelet")}
MIN_FREE_BYTES = 64 * 2**20
"""Bytes: etcd's log grows by so much at a time, and etcd ends where it cannot."""


class Prober:
    """Answers are conditions, by component."""

    def __init__(self, root: Path = Path("/"), threads: int = 4) -> None:
        self._root = root
        self._connections: dict[str, http.client.HTTPConnection] = {}
        self._threads = ThreadPoolExecutor(threads, thread_name_prefix="probe")

    async def check(self, probes: Iterable[Probe]) -> tuple[Condition, ...]:
        loop = asyncio.get_running_loop()
        work = [loop.run_in_executor(self._threads, self._judge, probe) for probe in probes]
        return tuple(await asyncio.gather(*work))

    def _judge(self, probe: Probe) -> Condition:
        """A disk without room explains more than what came of it."""
        found, directory = self._get(probe), WRITES_TO.get(probe.component)
        if found.ok or directory is None:
            return found
        try:
            disk = os.statvfs(self._place(directory))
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
            return self._ask(probe)
        except (OSError, http.client.HTTPException) as error:
            if fresh:
                return Condition(probe.component, False, _words(probe.url, error))
        try:
            return self._ask(probe)
        except (OSError, http.client.HTTPException) as error:
            return Condition(probe.component, False, _words(probe.url, error))

    def _ask(self, probe: Probe) -> Condition:
        """Ask over the connection that is open or a new one; one that failed is dropped."""
        url = urlsplit(probe.url)
        connection = self._connections.pop(probe.url, None) or self._connect(probe)
        try:
            connection.request("GET", url.path + (f"?{url.query}" if url.query else ""))
            answer = connection.getresponse()
            body = answer.read(4096).decode(errors="replace").strip()
        except BaseException:
            connection.close()
            raise
        if answer.isclosed() and not answer.will_close:
            self._connections[probe.url] = connection
        else:
            connection.close()
        ok = answer.status == 200
        return Condition(probe.component, ok, "" if ok else f"{probe.url}: HTTP {answer.status}: {_last_line(body)}")

    def _connect(self, probe: Probe) -> http.client.HTTPConnection:
        url = urlsplit(probe.url)
        host = url.hostname or "127.0.0.1"
        if url.scheme == "http":
            return http.client.HTTPConnection(host, url.port, timeout=TIMEOUT)
        if probe.ca:
            context = ssl.create_default_context(cafile=str(self._place(probe.ca)))
            context.verify_flags &= ~ssl.VERIFY_X509_STRICT  # of Python 3.13: more than Kubernetes asks of a CA
        else:
            context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
            context.check_hostname = False
            context.verify_mode = ssl.CERT_NONE
        return http.client.HTTPSConnection(host, url.port, timeout=TIMEOUT, context=context)

    def _place(self, path: Path) -> Path:
        return self._root / str(path).lstrip("/")

    def close(self) -> None:
        self._threads.shutdown(wait=False, cancel_futures=True)
        for connection in self._connections.values():
            with contextlib.suppress(OSError):
                connection.close()


def _words(url: str, error: Exception) -> str:
    """Why there was no answer."""
    if isinstance(error, ConnectionRefusedError):
        return f"it does not run (nobody listens at {url})"
    if isinstance(error, TimeoutError):
        return f"it hangs (no answer within {TIMEOUT:.0f} s from {url})"
    return f"{url}: {error or type(error).__name__}"


def _last_line(body: str) -> str:
    failed = [line for line in body.splitlines() if line.startswith("[-]")]
    return "; ".join(failed)[:300] or body[-300:]
