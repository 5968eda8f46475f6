"""Test the warning about a pod subnet that is almost full."""

from __future__ import annotations

import pytest
from kubefort.model import health
from kubefort.model.cluster import Cluster
from kubefort_coordinator.cluster.health.network import check_pod_subnets


@pytest.mark.parametrize(
    ("cluster", "hosts", "warnings"),
    [
        (Cluster("v1.36.2"), 204, 0),
        (Cluster("v1.36.2"), 205, 1),
        (Cluster("v1.36.2", pod_network="manifest"), 256, 0),
        (Cluster("v1.36.2", pod_subnets=("10.0.0.0/11", "fd00::/56")), 256, 1),
        (Cluster("v1.36.2", pod_subnets=("10.0.0.0/11",)), 5000, 0),
        (Cluster("v1.36.2", pod_subnets=("10.244.0.0/22",)), 13, 1),
    ],
)
def test_warning_from_four_fifths_of_the_capacity(cluster: Cluster, hosts: int, warnings: int) -> None:
    found = [(each.reason, each.severity) for each in check_pod_subnets(cluster, hosts)]
    assert found == [(health.POD_SUBNET_LOW, "warning")] * warnings
