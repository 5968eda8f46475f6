"""Read etcd's metrics every minute, to warn early about a slow disk or a database that is nearing its quota."""

import http.client
from collections import deque
from dataclasses import dataclass

from kubefort import findings
from kubefort.model.hosts.status import Check

from kubefort_agent.core.components.probes import health_address
from kubefort_agent.core.watchers.probes import metric_samples, read_metrics
from kubefort_agent.core.watchers.watcher import FindingsUpdate, HostWatcher, Scope

SAMPLES = 10
SLOW_S = 0.512
"""A bucket of etcd's fsync histogram. etcd recommends 10 ms; its alerts start at 0.5 s (etcdHighFsyncDurations)."""
MAX_SLOW_RATIO = 0.01
MIN_WRITES = 100
FULL_RATIO = 0.8

_FSYNC = "etcd_disk_wal_fsync_duration_seconds"
_SIZE = "etcd_mvcc_db_total_size_in_bytes"
_QUOTA = "etcd_server_quota_backend_bytes"


@dataclass(frozen=True)
class Metrics:
    """WAL writes since etcd started, how many of them were fast, and the database size and quota in bytes."""

    writes: float = 0.0
    fast: float = 0.0
    size: float = 0.0
    quota: float = 0.0

    @classmethod
    def of(cls, text: str) -> Metrics:
        """Parse the text that etcd serves at /metrics."""
        # By name and, for a bucket of the histogram, its upper bound.
        values = {
            (sample.name, sample.labels.get("le")): sample.value
            for sample in metric_samples(text, _FSYNC, _SIZE, _QUOTA)
        }
        return cls(
            writes=values.get((f"{_FSYNC}_count", None), 0.0),
            fast=values.get((f"{_FSYNC}_bucket", str(SLOW_S)), 0.0),
            size=values.get((_SIZE, None), 0.0),
            quota=values.get((_QUOTA, None), 0.0),
        )


def warnings(before: Metrics, now: Metrics) -> tuple[Check, ...]:
    """Return warnings from two samples taken minutes apart. etcd may have restarted in between."""
    result = []
    has_restarted = now.writes < before.writes
    baseline = Metrics() if has_restarted else before
    writes = now.writes - baseline.writes
    slow = writes - (now.fast - baseline.fast)
    if writes >= MIN_WRITES and slow > MAX_SLOW_RATIO * writes:
        message = f"etcd's disk is slow: {slow:.0f} of the last {writes:.0f} writes took more than half a second"
        result.append(findings.ETCD_DISK.check(message))
    if now.quota and now.size > FULL_RATIO * now.quota:
        message = f"etcd's database uses {now.size / 2**20:.0f} of its {now.quota / 2**20:.0f} MiB quota"
        result.append(findings.ETCD_SPACE.check(message))
    return tuple(result)


class EtcdMetricsWatcher(HostWatcher):
    """Compares etcd's current metrics with the oldest of the last SAMPLES samples."""

    name = "etcd-metrics"
    delay_s = 60.0
    interval_s = 60.0

    def __init__(self, scope: Scope) -> None:
        super().__init__(scope)
        self._samples: deque[Metrics] = deque(maxlen=SAMPLES)

    async def check(self) -> FindingsUpdate:
        spec = self._spec()
        if spec is None or spec.etcd is None:
            self._samples.clear()
            return ()
        try:
            self._samples.append(Metrics.of(read_metrics(health_address("etcd", spec))))
        except OSError, http.client.HTTPException:
            return None  # etcd's condition already reports this
        return warnings(self._samples[0], self._samples[-1])
