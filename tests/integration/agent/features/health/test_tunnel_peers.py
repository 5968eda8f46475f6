"""What the health check says about the tunnel, with the agent's own tunnel and a real router."""

import time
from collections.abc import Iterator
from pathlib import Path

import pytest
from kubefort.kubeadm import kubelet
from kubefort.model.hosts.spec import Node, NodeSpec
from kubefort.model.hosts.status import Check
from kubefort.model.network.routes import pack_network
from kubefort.model.network.tunnel import PORT
from kubefort_agent.core.reconcile.report import StatusReporter
from kubefort_agent.core.watchers.watcher import Scope
from kubefort_agent.features.health import tunnel_peers
from kubefort_agent.features.health.host_health import HealthWatcher
from kubefort_agent.system.network.ping import Pinger
from kubefort_agent.system.network.routes import KernelRoute

from tests.support.netns import pod_hosts
from tests.support.netns.pod_hosts import Namespace, Network, PodHost

BLOCKED = f"udp dport {PORT} drop"
NO_ICMP = "icmp type echo-request drop"
families = pytest.mark.parametrize("over_ipv6", [False, pytest.param(True, marks=pytest.mark.slow)])


@pytest.fixture
def network(tmp_path: Path) -> Iterator[Network]:
    with pod_hosts.network(tmp_path) as made:
        yield made


def nodes(network: Network, *racks: int) -> list[PodHost]:
    """Add hosts on which the kubelet's port is open."""
    hosts = network.join(*racks)
    for host in hosts:
        listener = host.socket("::")
        listener.bind(("::", kubelet.PORT))
        listener.listen()
    return hosts


def filter_with(space: Namespace, hook: str, *rules: str) -> None:
    chain = f"chain c {{ type filter hook {hook} priority -50; {'; '.join((*rules, ''))} }}"
    space.sh(f"nft 'add table inet faults; delete table inet faults; table inet faults {{ {chain}; }}'")


def checks(host: PodHost) -> tuple[Check, ...]:
    return host.run(lambda: tunnel_peers.check_tunnel(host.host, host.addresses[host.network.over_ipv6]))


def found(host: PodHost) -> list[tuple[str, str]]:
    return [(each.name, each.severity) for each in checks(host)]


@families
def test_blocked_port_and_small_mtu_are_told_apart(network: Network, over_ipv6: bool) -> None:
    network.over_ipv6 = over_ipv6
    (a,) = nodes(network, 1)
    assert found(a) == []
    nodes(network, 2)
    assert found(a) == []
    filter_with(network.router, "forward", BLOCKED)
    assert found(a) == [("TunnelBlocked", "error")]

    filter_with(network.router, "forward")
    network.router.sh("ip link set h2 mtu 1400")  # like a switch, the bridge drops larger frames silently
    network.router.sh("ip link set rack2 mtu 1500")
    (check,) = checks(a)
    assert (check.name, check.severity) == ("TunnelMTUTooSmall", "error")
    assert {"1330" if over_ipv6 else "1350", "1500"} <= {*check.message.split()}


@pytest.mark.slow
@families
def test_small_mtu_is_fine_once_the_hosts_match_it(network: Network, over_ipv6: bool) -> None:
    network.over_ipv6 = over_ipv6
    a, b = nodes(network, 1, 2)
    filter_with(network.router, "forward", "meta length > 1400 drop")
    assert found(a) == [("TunnelMTUTooSmall", "error")]
    for host in (a, b):
        host.sh("ip link set eth0 mtu 1400")
        host.apply()
    assert found(a) == []


@pytest.mark.slow
def test_health_check_of_the_agent_names_the_tunnel_first(network: Network) -> None:
    a, _ = nodes(network, 1, 2)
    filter_with(network.router, "forward", BLOCKED)
    spec = NodeSpec(1, network.cluster, Node(a.name, a.addresses[0], "worker", a.cidrs), "node")
    health = a.run(lambda: HealthWatcher(Scope(a.host, StatusReporter(a.name, a.host.root), lambda: spec)).check_now())
    assert health.checks[0].name == "TunnelBlocked"


@pytest.mark.slow
def test_router_that_fragments_is_no_fault(network: Network) -> None:
    a, _ = nodes(network, 1, 2)
    network.router.sh("ip route replace 172.16.2.0/24 dev rack2 mtu 1400")
    assert found(a) == []


def test_host_that_is_down_or_still_joining_is_no_fault(network: Network) -> None:
    a, _, down = nodes(network, 1, 2, 2)
    down.sh("ip link set eth0 down")
    assert found(a) == []
    network.hosts[1:] = [PodHost(network, 2, 4)]  # it has no tunnel and no kubelet yet
    a.receive(network.table)
    assert found(a) == [("TunnelNotChecked", "warning")]
    network.hosts[1].sh("ip link set eth0 down")
    assert found(a) == [("TunnelNotChecked", "warning")]


@pytest.mark.slow
def test_only_the_host_with_the_fault_reports_an_error(network: Network) -> None:
    a, _, c = nodes(network, 1, 2, 2)
    filter_with(c, "input", f"udp dport {PORT} reject")
    assert (found(a), found(c)) == ([("TunnelBlocked", "warning")], [("TunnelBlocked", "error")])


@pytest.mark.slow
def test_filtered_icmp_neither_causes_nor_hides_a_finding(network: Network) -> None:
    a, b = nodes(network, 1, 2)
    filter_with(b, "input", f'iifname != "eth0" {NO_ICMP}')
    assert found(a) == []
    filter_with(b, "input", NO_ICMP)
    assert found(a) == []
    filter_with(network.router, "forward", BLOCKED)
    assert found(a) == [("TunnelBlocked", "error")]


@pytest.mark.slow
def test_lossy_link_and_stalled_agent_are_no_fault(network: Network, monkeypatch: pytest.MonkeyPatch) -> None:
    a, _ = nodes(network, 1, 2)
    filter_with(network.router, "forward", "numgen inc mod 7 { 0, 3 } drop")
    assert [found(a) for _ in range(5)] == [[]] * 5

    filter_with(network.router, "forward")
    wait = Pinger.wait

    def stalled(prober: Pinger, seconds: float) -> None:
        time.sleep(2 * seconds)
        wait(prober, 0)

    monkeypatch.setattr(Pinger, "wait", stalled)
    assert found(a) == []


@pytest.mark.parametrize(("racks", "size"), [(3, 6), pytest.param(100, 16, marks=pytest.mark.slow)])
def test_sample_is_bounded_and_the_hosts_of_a_rack_cover_all_others(racks: int, size: int) -> None:
    table = {f"10.{rack}.{n}.0/24": f"172.16.{rack}.{n}" for rack in range(1, racks + 1) for n in range(1, 51)}
    routes = [KernelRoute(pack_network(cidr), b"hop", True, 7) for cidr in table]
    samples = [tunnel_peers.sample(f"172.16.0.{n}", table, routes, 7) for n in range(1, 51)]
    assert {len(each) for each in samples} == {size}
    assert len({target.address.split(".")[2] for each in samples for target in each}) == racks
    assert tunnel_peers.sample("172.16.0.1", table, routes, 8) == []
