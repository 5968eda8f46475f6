"""A real Prometheus, set up as in docs/tasks/monitoring.md, scrapes three coordinators while the leader loses power."""

import re
import time
from textwrap import dedent

import httpx
import pytest

from tests.lab import Lab
from tests.lab.artifacts import CURRENT
from tests.support.cluster.dead_host import dns_nodes
from tests.support.cluster.operator import Operator
from tests.support.paths import REPOSITORY
from tests.support.servers import prometheus

pytestmark = pytest.mark.timeout(1200)

PAGE = (REPOSITORY / "docs/tasks/monitoring.md").read_text()


def first_block(language: str) -> str:
    return dedent(re.findall(rf"```{language}\n(.*?) *```", PAGE, re.DOTALL)[0])


def test_prometheus_fires_one_alert_when_the_leaders_host_dies(lab: Lab) -> None:
    operator = Operator.with_hosts(lab, "trixie", CURRENT, 3, 0)
    operator.settings["store"] = "etcd"
    operator.build_from_file()
    operator.retry("a leader", lambda: operator.first.run("kfctl", "nodes"), 60)
    (leader,) = (host for host in operator.hosts if host.run("ss", "-Hltn", "sport = :7444").strip())
    monitor = next(host for host in operator.hosts if host != leader)

    monitor.put(prometheus.binary(), "/usr/local/bin/prometheus", 0o755)
    monitor.run("sh", "-ec", "useradd --system --user-group prometheus; mkdir -m 755 /etc/prometheus")
    monitor.run("sh", "-ec", first_block("shell"))
    monitor.write("/etc/prometheus/prometheus.yml", first_block("text"))
    flags = ("--config.file=/etc/prometheus/prometheus.yml", "--storage.tsdb.path=/tmp/prometheus")
    monitor.run("systemd-run", "--unit=prometheus", "--uid=prometheus", "/usr/local/bin/prometheus", *flags)

    def query(expression: str) -> list[tuple[dict[str, str], float]]:
        try:
            return prometheus.query(f"{monitor.address}:9090", expression)
        except httpx.HTTPError:
            return []

    def expect(expression: str, value: float, timeout: float) -> None:
        begin = time.monotonic()
        try:
            operator.retry(expression, lambda: [found for _, found in query(expression)] == [value], timeout)
        finally:
            print(f"{time.monotonic() - begin:.0f} s: {expression}: {query(expression)}; {query('up')}", flush=True)

    expect("count(kubefort_coordinator_leader)", 3, 90)
    expect("sum(kubefort_coordinator_leader)", 1, 1)
    expect('sum(kubefort_hosts{state="Ready"})', 3, 60)
    expect("kubefort_cluster_vip_holders", 1, 30)
    components = {labels["component"] for labels, _ in query("kubefort_host_component_healthy")}
    assert components >= {"etcd", "kube-apiserver", "kubelet"}
    assert "other" not in components
    print("memory:", query("process_resident_memory_bytes"), flush=True)

    # With both pods on the leader's host, DNS would fail too, and rightly fire a second alert.
    operator.retry("CoreDNS on two hosts", lambda: len({*(nodes := dns_nodes(operator))}) == len(nodes) == 2, 300)
    lab.cut_power(leader)
    expect(f'kubefort_coordinator_leader{{instance!="{leader.address}:7446"}} == 1', 1, 90)
    expect(f'ALERTS{{alertstate="firing",alertname="KubefortControlPlaneHostDown",host="{leader.name}"}}', 1, 300)
    expect('count(count_over_time(ALERTS{alertstate="firing"}[1h]))', 1, 1)
    expect("kubefort_cluster_vip_holders", 1, 1)
    print("queries without a result:", [each for each in prometheus.dashboard_queries() if not query(each)])
