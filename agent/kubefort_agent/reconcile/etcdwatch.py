"""Reads etcd's metrics once a minute: a slow disk and a database that fills up are told before they hurt."""

from __future__ import annotations

import asyncio
import http.client
import re
from collections import deque
from collections.abc import Callable
from dataclasses import dataclass

from kubefort.model.spec import NodeSpec
from kubefort.model.status import Check

from kubefort_agent.components.etcd import METRICS_PORT, loopback_of
from kubefort_agent.reconcile.report import Report

INTERVAL_S = 60.0
SAMPLES = 10
SLOW_S = 0.512
"""A bucket of etcd's histogram. etcd wants 10 ms; its own alerts begin at half a second (etcdHighFsyncDurations)."""
SLOW_PART, MIN_WRITES = 0.01, 100
FULL_PART = 0.8

_FSYNC = "etcd_disk_wal_fsync_duration_seconds"
_LINE = re.compile(
    rf'^({_FSYNC}_bucket{{le="{SLOW_S}"}}|{_FSYNC}_count|etcd_server_quota_backend_bytes'
    r"|etcd_mvcc_db_total_size_in_bytes) (\S+)$",
    re.MULTILINE,
)


@dataclass(frozen=True)
class Metrics:
    """Writes to the log since etcd's start, those that were fast, and bytes of the database and its quota."""

    writes: float = 0.0
    fast: float = 0.0
    size: float = 0.0
    quota: float = 0.0

    @classmethod
    def of(cls, text: str) -> Metrics:
        """From the text that etcd serves at /metrics."""
        found = {name: float(value) for name, value in _LINE.findall(text)}
        names = f"{_FSYNC}_count", f'{_FSYNC}_bucket{{le="{SLOW_S}"}}'
        sizes = "etcd_mvcc_db_total_size_in_bytes", "etcd_server_quota_backend_bytes"
        return cls(*(found.get(name, 0.0) for name in (*names, *sizes)))


def warnings(before: Metrics, now: Metrics) -> tuple[Check, ...]:
    """What an operator should know, by two looks some minutes apart; etcd may have started anew in between."""
    result = []
    since = before if before.writes <= now.writes else Metrics()
    writes, slow = now.writes - since.writes, (now.writes - now.fast) - (since.writes - since.fast)
    if writes >= MIN_WRITES and slow > SLOW_PART * writes:
        message = f"the disk of etcd is slow: {slow:.0f} of the last {writes:.0f} writes took more than half a second"
        hint = "iostat -x 5    # who keeps it busy? etcd wants a disk of its own, or an SSD"
        result.append(Check("EtcdDisk", "warning", message, hint))
    if now.quota and now.size > FULL_PART * now.quota:
        message = f"etcd's database takes {now.size / 2**20:.0f} of at most {now.quota / 2**20:.0f} MiB"
        hint = (
            "kfctl etcd defrag\n"
            "where that does not help: delete what fills it, or set quota-backend-bytes in etcd's extraArgs"
        )
        result.append(Check("EtcdSpace", "warning", message, hint))
    return tuple(result)


class EtcdWatch:
    """Compares with what was so some minutes ago."""

    def __init__(self, report: Report, spec: Callable[[], NodeSpec | None]) -> None:
        self._report, self._spec = report, spec
        self._seen: deque[Metrics] = deque(maxlen=SAMPLES)

    async def run(self) -> None:
        """For ever."""
        while True:
            await asyncio.sleep(INTERVAL_S)
            await self.check()

    async def check(self) -> None:
        """Once."""
        spec = self._spec()
        if spec is None or spec.etcd is None:
            self._seen.clear()
            self._report.warn("etcd", ())
            return
        try:
            text = await asyncio.to_thread(_fetch, loopback_of(spec.node))
        except (OSError, http.client.HTTPException):
            return  # its condition says so
        self._seen.append(Metrics.of(text))
        self._report.warn("etcd", warnings(self._seen[0], self._seen[-1]))


def _fetch(host: str) -> str:
    connection = http.client.HTTPConnection(host, METRICS_PORT, timeout=5.0)
    try:
        connection.request("GET", "/metrics")
        return connection.getresponse().read().decode(errors="replace")
    finally:
        connection.close()
