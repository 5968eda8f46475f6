"""The agent tells from kube-proxy's metrics whether it has synced its rules."""

from http.client import BadStatusLine
from unittest.mock import Mock

import pytest
from kubefort.model.hosts.spec import Node, NodeSpec
from kubefort.model.settings.cluster import Cluster
from kubefort_agent.core.watchers import probes
from kubefort_agent.features.health import host_checks

METRIC = "kubeproxy_sync_proxy_rules_last_timestamp_seconds"


def spec(**kube_proxy: object) -> NodeSpec:
    return NodeSpec(1, Cluster("v1.34.3", kube_proxy=kube_proxy), Node("w1", "192.0.2.1", "worker"), "node")


@pytest.mark.parametrize(
    ("served", "is_stale"),
    [
        (f'# TYPE {METRIC} gauge\n{METRIC}{{ip_family="IPv4"}} 1.7989332855780797e+09\n', False),
        (f"{METRIC} 1.7989332855780797e+09\n", False),
        (f"{METRIC} 0\n", True),
        ("kubeproxy_sync_proxy_rules_last_queued_timestamp_seconds 1.7989332855780797e+09\n", True),
        (f'{METRIC}{{ip_family="IPv4"}} 0\n{METRIC}{{ip_family="IPv6"}} 1.7989328273071868e+09\n', True),
        (f"{METRIC} soon\n", True),
        (ConnectionRefusedError(), True),
        (TimeoutError(), True),
        (BadStatusLine("?"), True),
    ],
)
async def test_kube_proxy_is_stale_until_it_reports_a_sync(
    monkeypatch: pytest.MonkeyPatch, served: str | Exception, is_stale: bool
) -> None:
    monkeypatch.setattr(probes, "read_metrics", read := Mock(side_effect=[served]))
    assert await host_checks.is_proxy_stale(spec(metricsBindAddress="[::1]:9000")) == is_stale
    read.assert_called_once_with("[::1]:9000", probes.TIMEOUT)


async def test_a_host_without_kube_proxy_is_never_stale() -> None:
    assert not await host_checks.is_proxy_stale(spec(mode="none"))
