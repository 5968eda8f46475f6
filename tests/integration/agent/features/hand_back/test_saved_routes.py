"""The saved script brings back the pod network after a boot, with the real kernel and without the agent."""

import pytest
from kubefort.errors import KubefortError
from kubefort.model.hosts.spec import Node, NodeSpec
from kubefort.model.network.tunnel import DEVICE
from kubefort.system import paths
from kubefort_agent.features.hand_back import saved_routes
from kubefort_agent.system.network import firewall

from tests.support.netns import pod_hosts

pytestmark = pytest.mark.e2e


@pytest.fixture
def network(tmp_path):
    with pod_hosts.network(tmp_path) as made:
        yield made


def save(host):
    first, second = reversed(host.addresses) if host.network.over_ipv6 else host.addresses
    node = Node(host.name, first, "worker", host.cidrs, second_address=second)
    return host.run(lambda: saved_routes.save(host.host, NodeSpec(1, host.network.cluster, node, "node")))


@pytest.mark.parametrize("over_ipv6", [False, True])
def test_the_script_restores_routes_tunnel_and_source_nat_as_the_agent_wants_them(network, over_ipv6):
    network.over_ipv6 = over_ipv6
    host, neighbor, remote = network.join(1, 1, 2)
    host.sh(f"ip link delete {DEVICE}; ip route flush proto 75; ip -6 route flush proto 75; nft flush ruleset")
    assert host.routes() == {}
    assert save(host), "it must not depend on what the kernel has now"

    for _ in range(2):
        host.sh(f"sh {host.host.path(paths.POD_ROUTES_SCRIPT)}")
        assert host.diff() == ()
    assert host.run(lambda: firewall.difference(network.cluster.pod_subnets, network.cluster.service_subnets)) == ()
    assert host.sh("iptables -t nat -S POSTROUTING").count(firewall.NAT) == 1
    pod_hosts.assert_pods_connect(host, neighbor)
    pod_hosts.assert_pods_connect(remote, host)


def test_the_script_fails_while_the_network_is_down_so_that_its_unit_tries_again(network):
    host, _ = network.join(1, 1)
    save(host)
    host.sh("ip link set eth0 down")
    assert host.sh(f"sh {host.host.path(paths.POD_ROUTES_SCRIPT)} 2>/dev/null || echo failed") == "failed\n"


def test_a_host_without_the_route_table_saves_nothing(network):
    host, _ = network.join(1, 1)
    host.host.route_file.table = None
    with pytest.raises(KubefortError):
        save(host)
    assert not host.host.path(paths.POD_ROUTES_SCRIPT).exists()
