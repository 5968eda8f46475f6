"""Early warnings from etcd's metrics."""

from collections.abc import Iterator

import pytest
from kubefort.model.hosts.status import Check
from kubefort_agent.core.reconcile.report import StatusReporter
from kubefort_agent.core.watchers.watcher import Scope
from kubefort_agent.features.health import etcd_metrics
from kubefort_agent.features.health.etcd_metrics import SAMPLES, EtcdMetricsWatcher, Metrics, warnings
from kubefort_agent.system import Host

from tests.support.agent.specs import make_spec

MIB = 2**20
SERVED = """\
# HELP etcd_disk_wal_fsync_duration_seconds The latency distributions of fsync called by WAL.
# TYPE etcd_disk_wal_fsync_duration_seconds histogram
etcd_disk_wal_fsync_duration_seconds_bucket{{le="0.256"}} 7
etcd_disk_wal_fsync_duration_seconds_bucket{{le="0.512"}} {fast}
etcd_disk_wal_fsync_duration_seconds_bucket{{le="+Inf"}} {writes}
etcd_disk_wal_fsync_duration_seconds_sum 1.25
etcd_disk_wal_fsync_duration_seconds_count {writes}
etcd_mvcc_db_total_size_in_bytes 2.097152e+06
etcd_mvcc_db_total_size_in_use_in_bytes 1e+06
etcd_server_quota_backend_bytes 2.147483648e+09
"""


def names(found: tuple[Check, ...]) -> list[str]:
    return [check.name for check in found]


def test_metrics_are_parsed() -> None:
    assert Metrics.of(SERVED.format(fast=9, writes=10)) == Metrics(10, 9, 2 * MIB, 2048 * MIB)
    assert Metrics.of("nothing of that") == Metrics()


@pytest.mark.parametrize(
    ("before", "now", "found"),
    [
        (Metrics(), Metrics(1000, 990), []),
        (Metrics(), Metrics(1000, 989), ["EtcdDisk"]),
        (Metrics(1000, 100), Metrics(2000, 1100), []),  # it was slow long ago
        (Metrics(1000, 1000), Metrics(1099, 1000), []),  # too few writes
        (Metrics(5000, 5000), Metrics(500, 400), ["EtcdDisk"]),  # etcd restarted
        (Metrics(), Metrics(size=80 * MIB, quota=100 * MIB), []),
        (Metrics(), Metrics(size=81 * MIB, quota=100 * MIB), ["EtcdSpace"]),
        (Metrics(), Metrics(size=81 * MIB), []),
    ],
)
def test_slow_disk_and_full_database_are_reported(before: Metrics, now: Metrics, found: list[str]) -> None:
    assert names(warnings(before, now)) == found


async def test_slow_disk_warning_clears_after_recovery(monkeypatch: pytest.MonkeyPatch) -> None:
    def served() -> Iterator[str]:
        yield SERVED.format(fast=0, writes=0)
        for sample in range(1, SAMPLES * 2):
            yield SERVED.format(fast=sample * 1000 - 900, writes=sample * 1000)

    texts, report = served(), StatusReporter("cp1")
    monkeypatch.setattr(etcd_metrics, "read_metrics", lambda host: next(texts))
    watch, seen = EtcdMetricsWatcher(Scope(Host(), report, make_spec)), []
    for _ in range(SAMPLES * 2):
        await watch.check_and_report()
        seen.append(names(report.status().warnings))
    assert seen == [[], *[["EtcdDisk"]] * (SAMPLES - 1), *[[]] * SAMPLES]
