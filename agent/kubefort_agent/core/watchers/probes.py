"""Run HTTP health probes over persistent connections, which keeps each probe cheap."""

import asyncio
import contextlib
import http.client
import os
from collections.abc import Iterable
from http import HTTPStatus
from pathlib import Path
from urllib.parse import urlsplit

import msgspec
from kubefort.errors import describe
from kubefort.model.hosts.status import Condition
from kubefort.system import tls
from kubefort.system.paths import ETCD_DATA
lazy from prometheus_client.parser import text_string_to_metric_families
lazy from prometheus_client.samples import Sample

from kubefort_agent.core.components.probes import Probe
from kubefort_agent.core.reconcile.grace import GracePeriods
from kubefort_agent.system.loop_thread import DaemonThreads

TIMEOUT = 3.0
"""Seconds for one attempt. One that times out is repeated, unless the component has failed before."""
WRITES_TO = {"etcd": ETCD_DATA, "kube-apiserver": ETCD_DATA, "kubelet": Path("/var/lib/kubelet")}
MIN_FREE_BYTES = 64 * 2**20
"""etcd's WAL grows by this many bytes at a time, and etcd exits if it cannot."""
MAX_METRICS_BYTES = 8 * 2**20
MAX_BODY_BYTES = 4096
MAX_DETAIL_CHARS = 300
FAILED_CHECK_PREFIX = "[-]"
"""Marks the failed checks in the response of a Kubernetes health endpoint, such as "[-]etcd failed: reason"."""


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
        return tuple(weighed(condition, self._grace) for condition in await asyncio.gather(*work))

    def _probe(self, probe: Probe) -> Condition:
        """Run one probe. If it fails and the component's disk is full, report the full disk as the cause."""
        condition = self._request_with_retry(probe)
        directory = WRITES_TO.get(probe.component)
        if condition.ok or directory is None:
            return condition
        try:
            disk = os.statvfs(self._rooted(directory))
        except OSError:
            return condition
        free_bytes = disk.f_bfree * disk.f_frsize
        if free_bytes >= MIN_FREE_BYTES:
            return condition
        # A full disk also makes the host busy, which must not excuse a timeout.
        message = f"no space left for {directory} (`df -h {directory}`): {condition.message}"
        return msgspec.structs.replace(condition, message=message, unknown=False)

    def _request_with_retry(self, probe: Probe) -> Condition:
        """Send the probe's request, at most twice. A timeout gives a condition that is `unknown`."""
        had_open_connection = probe.url in self._connections
        result = self._attempt(probe)
        if isinstance(result, TimeoutError):
            if not self._grace.has_failed(probe.component):  # one that already counts as failed gets no second wait
                result = self._attempt(probe)
        elif isinstance(result, Exception) and had_open_connection:
            result = self._attempt(probe)  # the server may just have closed the idle connection
        if isinstance(result, Condition):
            return result
        message = _describe_failure(probe.url, result)
        return Condition(probe.component, ok=False, message=message, unknown=isinstance(result, TimeoutError))

    def _attempt(self, probe: Probe) -> Condition | Exception:
        try:
            return self._request(probe)
        except (OSError, http.client.HTTPException) as error:
            return error

    def _request(self, probe: Probe) -> Condition:
        """Send the request over the open connection or a new one. A connection that fails is closed."""
        url = urlsplit(probe.url)
        path = f"{url.path}?{url.query}" if url.query else url.path
        connection = self._connections.pop(probe.url, None) or self._connect(probe)
        try:
            connection.request("GET", path)
            response = connection.getresponse()
            body = response.read(MAX_BODY_BYTES).decode(errors="replace").strip()
        except BaseException:
            connection.close()
            raise
        # The response is closed once all of its body has been read.
        is_reusable = response.isclosed() and not response.will_close
        if is_reusable:
            self._connections[probe.url] = connection
        else:
            connection.close()
        if response.status == HTTPStatus.OK:
            return Condition(probe.component, ok=True)
        message = f"{probe.url}: HTTP {response.status}: {_failure_detail(body)}"
        return Condition(probe.component, ok=False, message=message, unknown=_only_etcd_failed(body))

    def _connect(self, probe: Probe) -> http.client.HTTPConnection:
        url = urlsplit(probe.url)
        host = url.hostname or "127.0.0.1"
        if url.scheme == "http":
            return http.client.HTTPConnection(host, url.port, timeout=TIMEOUT)
        context = tls.client_context(self._rooted(probe.ca)) if probe.ca else tls.unverified_context()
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


def metric_samples(text: str, *prefixes: str) -> list[Sample]:
    """Return the samples in a Prometheus text whose names have one of these prefixes. Raises ValueError."""
    lines = [line for line in text.splitlines() if line.startswith(prefixes)]  # the parser is slow
    return [sample for family in text_string_to_metric_families("\n".join(lines)) for sample in family.samples]


def weighed(condition: Condition, grace: GracePeriods) -> Condition:
    """Record a probe's result in `grace`. A condition that timed out stays `unknown` only if `grace` excuses it."""
    is_excused = grace.is_unknown(condition.name, ok=condition.ok, timed_out=condition.unknown)
    return msgspec.structs.replace(condition, unknown=is_excused)


def _failed_checks(body: str) -> list[str]:
    return [line for line in body.splitlines() if line.startswith(FAILED_CHECK_PREFIX)]


def _only_etcd_failed(body: str) -> bool:
    """Return whether an API server blames only etcd, which it does after a single timeout of two seconds."""
    names = {line.split()[0].removeprefix(FAILED_CHECK_PREFIX) for line in _failed_checks(body)}
    return bool(names) and names <= {"etcd", "etcd-readiness"}


def _describe_failure(url: str, error: Exception) -> str:
    """Describe why a probe got no response."""
    if isinstance(error, ConnectionRefusedError):
        return f"not running (connection refused at {url})"
    if isinstance(error, TimeoutError):
        return f"not responding (no response from {url} within {TIMEOUT:.0f} s)"
    return f"{url}: {describe(error)}"


def _failure_detail(body: str) -> str:
    """Return the failed checks in the body of a response, or its end if it lists none."""
    failed_checks = _failed_checks(body)
    if failed_checks:
        return "; ".join(failed_checks)[:MAX_DETAIL_CHARS]
    return body[-MAX_DETAIL_CHARS:]
