"""Test the warning about the kernel's limit on neighbors."""

from __future__ import annotations

import pytest
from kubefort import findings
from kubefort.model.routes import RouteTable, digest_of
from kubefort.system import files
from kubefort_agent.core.reconcile.report import Report
from kubefort_agent.core.watchers.watcher import Scope
from kubefort_agent.features.health import neighbor_table
from kubefort_agent.system import Host

LIMIT = "/proc/sys/net/ipv{}/neigh/default/gc_thresh3"


def route_to(host: Host, count: int) -> None:
    routes = {f"10.{n // 256}.{n % 256}.0/24": f"172.16.{n // 256}.{n % 256}" for n in range(count)}
    routes |= {f"fd00:{n:x}::/64": f"fd01::{n:x}" for n in range(count)}
    host.route_file.replace(RouteTable(version=1, digest=digest_of(routes), routes=routes))


@pytest.mark.parametrize(
    ("hosts", "limits", "families"),
    [(819, {4: 1024, 6: 1024}, []), (820, {4: 1024, 6: 1024}, [4, 6]), (820, {4: 2048, 6: 1024}, [6]), (5000, {}, [])],
)
def test_each_family_has_its_own_limit(host: Host, hosts: int, limits: dict[int, int], families: list[int]) -> None:
    route_to(host, hosts)
    for family, limit in limits.items():
        files.write(host.path(LIMIT.format(family)), f"{limit}\n")
    for family, check in zip(families, neighbor_table.warnings(host), strict=True):
        assert check.severity == "warning"
        assert f"net.ipv{family}.neigh.default.gc_thresh3=" in str(
            findings.of(check).fixes_for("w1", check.parameter)[0]
        )
    assert {family: int(host.path(LIMIT.format(family)).read_text()) for family in limits} == limits


async def test_warning_ends_when_the_limit_is_raised(host: Host) -> None:
    route_to(host, 1000)
    files.write(host.path(LIMIT.format(4)), "1024\n")
    report = Report("w1", host.root)
    watcher = neighbor_table.NeighborTableWatcher(Scope(host, report, lambda: None))
    await watcher.check_and_report()
    assert len(report.status().warnings) == 1
    files.write(host.path(LIMIT.format(4)), "16384\n")
    await watcher.check_and_report()
    assert len(report.status().warnings) == 0
