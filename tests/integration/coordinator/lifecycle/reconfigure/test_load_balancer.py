"""Changing the kind of load balancer."""

import itertools

from kubefort.model.operations.operation import LoadBalancerArguments

from tests.explore.endpoints import Endpoints
from tests.support.coordinator.plans import QUICK_GATE, succeeds


def test_endpoint_points_at_a_balancer_only_while_it_runs(simulate):
    cluster = simulate(3, 1)
    Endpoints(cluster)
    planes, ports = cluster.hosts[:3], []
    for was, to in itertools.pairwise(("none", "haproxy", "nginx", "none")):
        succeeds(cluster.run("load-balancer", LoadBalancerArguments(to, was, run_mode="systemd", gate=QUICK_GATE)))
        assert {host.applied.balancer.kind if host.applied.balancer else "none" for host in planes} == {to}
        assert all(host.balancer == "" and host.run_modes == {} for host in cluster.coordinator.records.hosts())
        kubeconfig = cluster.api.get("configmaps", "cluster-info", "kube-public")["data"]["kubeconfig"]
        ports.append(kubeconfig.partition("server: https://192.0.2.250:")[2][:4])
    assert ports == ["8443", "8443", "6443"]
    for host in planes:
        assert {spec.cluster.endpoint for spec in host.specs if spec.balancer is None} == {"192.0.2.250:6443"}
