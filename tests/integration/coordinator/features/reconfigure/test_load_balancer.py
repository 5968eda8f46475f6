"""Changing the kind of load balancer, with real streams and fake etcd and API servers."""

import itertools

from kubefort.model.operations.operation import LoadBalancerArguments
from kubefort.model.settings.cluster import LoadBalancer

from tests.support.coordinator.running import CONTROL_PLANES, QUICK_GATE, Running


async def test_endpoint_points_at_a_balancer_only_while_it_runs(running: Running) -> None:
    await running.bootstrap()
    coordinator = running.world.coordinator
    hosts = {host.name: host for host in running.world.hosts if host.name in CONTROL_PLANES}
    kinds: tuple[LoadBalancer, ...] = ("none", "haproxy", "nginx", "none")
    for was, to in itertools.pairwise(kinds):
        seen = {name: len(host.specs) for name, host in hosts.items()}
        state = await running.start(
            "load-balancer", LoadBalancerArguments(to, was, run_mode="systemd", gate=QUICK_GATE)
        )
        ended = await running.end(state.id)
        assert (ended.status, ended.error) == ("succeeded", "")
        for name, host in hosts.items():
            for spec in host.specs[seen[name] :]:
                port = spec.cluster.endpoint.rpartition(":")[2]
                assert port == "6443" or spec.balancer is not None, spec
        balancer = coordinator.publisher.spec("cp-2").balancer
        assert (balancer.kind if balancer else "none") == to
        assert all(host.balancer == "" and host.run_modes == {} for host in coordinator.records.hosts())
    infos = [each for each in running.fakes.kubernetes.objects if each["metadata"]["name"] == "cluster-info"]
    ports = [each["data"]["kubeconfig"].partition("server: https://192.0.2.1:")[2][:4] for each in infos]
    assert ports[-3:] == ["8443", "8443", "6443"]
