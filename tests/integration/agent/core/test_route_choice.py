"""Which hosts get a direct route and which the tunnel, on real networks that a subnet mask does not describe."""

import contextlib
import socket
import subprocess
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
from kfctl.local import this_host
from kubefort.errors import KubefortError
from kubefort.model.hosts.spec import Node, NodeSpec
from kubefort.model.network.service_addresses import AddressPool, ServiceLoadBalancer
from kubefort.model.network.tunnel import DEVICE
from kubefort.model.settings.cluster import VirtualIP
from kubefort_agent.features.preflight.network import pod_routes
from kubefort_agent.features.virtual_ip import checks
from kubefort_agent.system import Host, facts
from kubefort_agent.system.network import neighbors
from msgspec.structs import replace

from tests.lab import debian
from tests.support.netns import pod_hosts
from tests.support.netns.hosts import sh, wait_for
from tests.support.netns.pod_hosts import Network, PodHost, assert_pods_connect, connect, exchange, has_tunnel
from tests.support.netns.switch import inside
from tests.support.pdeathsig import MORTAL

pytestmark = pytest.mark.e2e

THROUGH_GATEWAY = "ip route prepend 172.16.1.0/24 via 172.16.1.254"


@pytest.fixture
def network(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Network]:
    monkeypatch.setattr(neighbors, "INTERVAL_S", 0)
    monkeypatch.setattr(neighbors, "WAIT_S", 0.1)
    monkeypatch.setattr(checks, "LISTEN_S", 0)
    with pod_hosts.network(tmp_path) as made:
        made.router.sh("sysctl -w net.ipv4.conf.all.send_redirects=0 net.ipv4.conf.rack1.send_redirects=0")
        yield made


def pair(network: Network) -> tuple[PodHost, PodHost]:
    """Add two hosts on one subnet, which have no pod routes yet."""
    network.hosts += [PodHost(network, 1, 1), PodHost(network, 1, 2)]
    for host in network.hosts:  # /proc/net would show the namespace of the main thread
        host.host.path("/proc").symlink_to("/proc/thread-self")
    return network.hosts[0], network.hosts[1]


def isolate(network: Network, *, proxy: bool = False) -> None:
    network.router.sh("bridge link set dev h1 isolated on; bridge link set dev h2 isolated on")
    if proxy:
        network.router.sh("""sysctl -w net.ipv4.conf.rack1.proxy_arp_pvlan=1 net.ipv6.conf.all.proxy_ndp=1
            sysctl -w net.ipv6.conf.rack1.proxy_ndp=1
            for table in arp_cache ndisc_cache; do ip ntable change name $table dev rack1 proxy_delay 0; done
            for n in 1 2; do ip neighbor add proxy 2001:db8:1::$n dev rack1; done""")


def assert_tunnel(a: PodHost, b: PodHost, mtu: int = 1450) -> None:
    for host, other in ((a, b), (b, a)):
        assert host.routes() == dict.fromkeys(other.cidrs, DEVICE)
        assert f"mtu {mtu} " in host.sh(f"ip link show {DEVICE}")
    assert_pods_connect(a, b)


def spec_of(host: PodHost, *others: PodHost, **settings: Any) -> NodeSpec:
    own, *peers = (Node(each.name, each.addresses[0], "control-plane") for each in (host, *others))
    return NodeSpec(1, replace(host.network.cluster, **settings), own, "enrolled", peers=tuple(peers))


def preflight(host: PodHost, *others: PodHost, **settings: Any) -> list[tuple[str, str]]:
    spec = spec_of(host, *others, **settings)
    found = host.run(lambda: pod_routes(host.host, spec)) + host.run(lambda: checks.virtual_ip(host.host, spec))
    return [(each.name, each.severity) for each in found]


def test_provider_subnet_that_is_routed_through_its_gateway(network: Network, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(neighbors, "FIRST_WAIT_S", 0.1)  # IPv6 has no way between the isolated ports
    a, b = pair(network)
    vip, pool = VirtualIP("172.16.1.100"), ServiceLoadBalancer(("172.16.1.128/28",))
    assert preflight(a, b, vip=vip, service_load_balancer=pool) == []
    assert not a.run(lambda: this_host.is_behind_gateway(b.addresses[0], a.addresses[0]))
    isolate(network)
    for host in (a, b):
        host.sh(THROUGH_GATEWAY)
    network.publish()
    assert_tunnel(a, b)
    assert a.run(lambda: this_host.is_behind_gateway(b.addresses[0], a.addresses[0]))
    assert preflight(a, b) == preflight(a, b, vip=replace(vip, mode="bgp")) == []
    assert preflight(a, b, vip=vip) == preflight(a, b, service_load_balancer=pool) == [("VirtualIP-Subnet", "error")]
    assert preflight(a, vip=vip) == [("VirtualIP-Subnet", "warning")]


@pytest.mark.parametrize("over_ipv6", [False, True])
def test_proxy_arp_is_found_and_remembered_while_the_other_host_is_down(network: Network, over_ipv6: bool) -> None:
    network.over_ipv6 = over_ipv6
    a, b = pair(network)
    isolate(network, proxy=True)
    network.publish()
    assert_tunnel(a, b, 1430 if over_ipv6 else 1450)
    assert preflight(a, b, vip=VirtualIP("172.16.1.100")) == [("VirtualIP-Subnet", "error")]

    network.router.sh("ip link set h2 nomaster")
    a.sh(f"ip link delete {DEVICE}; nft flush ruleset")
    a.host = Host(a.host.root)
    a.run(lambda: a.resource.apply(a.host))
    assert a.routes() == dict.fromkeys(b.cidrs, DEVICE)


def test_proxy_arp_is_found_if_a_host_ignores_pings(network: Network) -> None:
    a, b = pair(network)
    isolate(network, proxy=True)
    b.sh("sysctl -w net.ipv4.icmp_echo_ignore_all=1")
    own, other = (bytes(map(int, host.addresses[0].split("."))) for host in (a, b))
    routed = inside(a.name, lambda: neighbors.probe(own, [other, own[:3] + b"\x09"], neighbors.WAIT_S))
    assert routed == {other: True}


def test_both_hosts_follow_a_routing_rule_that_only_one_has(network: Network) -> None:
    a, b = pair(network)
    network.publish()
    assert not has_tunnel(a)
    rule = f"from {b.addresses[0]} table 100 priority 100"
    b.sh(f"""ip route add default via 172.16.1.254 table 100 mtu 1400; ip rule add {rule}
        ip rule add to 10.0.0.0/11 table main priority 99""")
    b.apply()
    a.apply()
    assert (a.routes(), b.routes()) == (dict.fromkeys(b.cidrs, DEVICE), dict.fromkeys(a.cidrs, DEVICE))
    assert "mtu 1350 " in b.sh(f"ip link show {DEVICE}")
    assert_pods_connect(a, b)

    b.sh(f"ip rule delete {rule}")
    for host in (a, b):
        host.apply()
        assert not has_tunnel(host)
    assert_pods_connect(a, b)


@pytest.mark.parametrize("over_ipv6", [False, True])
def test_neighbor_with_an_unusual_ttl_stays_direct(network: Network, over_ipv6: bool) -> None:
    network.over_ipv6 = over_ipv6
    a, b = pair(network)
    b.sh("sysctl -w net.ipv4.ip_default_ttl=63 net.ipv6.conf.eth0.hop_limit=63")
    network.publish()
    assert a.routes() == dict.fromkeys(b.cidrs, "eth0")
    assert preflight(a, b, vip=VirtualIP("172.16.1.100")) == []


def test_neighbor_that_is_down_keeps_its_route_also_if_the_gateway_answers_for_it(network: Network) -> None:
    a, b = pair(network)
    network.publish()
    network.router.sh("""ip link set h2 nomaster; sysctl -w net.ipv4.conf.rack1.proxy_arp_pvlan=1
        ip ntable change name arp_cache dev rack1 proxy_delay 0""")
    a.sh("ip neighbor flush dev eth0")
    assert a.diff() == ()
    assert a.routes() == dict.fromkeys(b.cidrs, "eth0")


def test_virtual_ip_does_not_change_the_routes_of_its_holder(network: Network) -> None:
    a, b = pair(network)
    b.addresses = ("172.16.9.2", b.addresses[1])
    b.sh("ip -4 address flush dev eth0; ip address add 172.16.9.2/24 dev eth0; ip route add 172.16.1.0/24 dev eth0")
    a.sh("ip route add 172.16.9.0/24 dev eth0")
    network.publish()
    a.sh("ip address add 172.16.9.100/32 dev eth0")
    assert a.diff() == ()
    assert a.routes() == dict.fromkeys(b.cidrs, "eth0")


def test_hosts_outside_the_sample_follow_it(network: Network, monkeypatch: pytest.MonkeyPatch) -> None:
    probed: list[bytes] = []

    def probe(own: bytes, others: set[bytes], seconds: float) -> dict[bytes, bool]:
        probed.extend(others)
        return dict.fromkeys(others, True)

    monkeypatch.setattr(neighbors, "probe", probe)
    a = PodHost(network, 1, 1)
    a.receive({f"10.0.{n}.0/24": f"172.16.1.{n}" for n in range(1, 101)})
    assert list(a.routes().values()) == [DEVICE] * 99
    assert len(probed) == neighbors.SAMPLE


async def test_routed_host_is_still_probed_after_it_has_left_the_sample(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    own, *others = (bytes((172, 16, 1, n)) for n in range(1, 201))
    routed = set(others[:4])
    monkeypatch.setattr(neighbors, "INTERVAL_S", 0)
    monkeypatch.setattr(neighbors, "probe", lambda _, due, __: {each: each in routed for each in due})
    known = neighbors.Neighbors(tmp_path / "routed")
    for size in (10, 200):
        assert await known.behind_router(dict.fromkeys(others[:size], own)) == routed
    routed.clear()
    assert await known.behind_router(dict.fromkeys(others, own)) == set()


def test_single_address_is_in_the_subnets_of_its_on_link_routes(network: Network) -> None:
    def reported() -> list[str]:
        return sorted(inside(a.name, lambda: facts.networks(a.host.root, a.addresses[0])))

    a, _ = pair(network)
    usual = reported()
    a.sh("ip route add 172.16.9.0/24 dev eth0")
    assert reported() == usual
    a.sh(f"ip -4 address flush dev eth0; ip address add {a.addresses[0]}/32 dev eth0")
    a.sh("ip route add 172.16.1.0/24 via 172.16.1.254 dev eth0 onlink")
    assert "172.16.1.0/24" not in reported()
    a.sh("ip route replace 172.16.1.0/24 dev eth0")
    assert reported() == usual
    assert preflight(a, service_load_balancer=ServiceLoadBalancer(("172.16.1.128/28",))) == []


def test_single_addresses_behind_an_onlink_gateway(network: Network) -> None:
    a, b = pair(network)
    for host in (a, b):
        host.sh(f"ip -4 address flush dev eth0; ip address add {host.addresses[0]}/32 dev eth0")
    assert preflight(a, b) == [("PodRoutes", "error")]
    for host in (a, b):
        host.sh("ip route add default via 172.16.1.254 dev eth0 onlink")
    assert preflight(a, b) == []
    network.publish()
    assert_tunnel(a, b)
    spec = replace(spec_of(a), peers=(Node("n3", "2001:db8::3", "worker"),))
    assert [each.name for each in a.run(lambda: pod_routes(a.host, spec))] == ["PodRoutes"]


def test_address_on_lo_with_two_uplinks_that_no_other_host_has_a_route_to(network: Network) -> None:
    a, b = pair(network)
    for n, host in enumerate((a, b), 1):
        own = f"172.20.0.{n}"
        host.addresses = (own, host.addresses[1])
        host.sh(f"ip -4 address flush dev eth0; ip address add {own}/32 dev lo")
        for link, mtu in ((1, 1500), (2, 1400)):
            network.router.sh(f"""ip link add up{n}{link} up type veth peer name up{link} netns {host.name}
                ip address add 172.21.{n}{link}.0/31 dev up{n}{link}""")
            host.sh(f"ip link set up{link} up mtu {mtu}; ip address add 172.21.{n}{link}.1/31 dev up{link}")
        network.router.sh(f"ip route add {own} nexthop via 172.21.{n}1.1 nexthop via 172.21.{n}2.1")
        host.sh(f"ip route add 172.20.0.{3 - n} src {own} nexthop via 172.21.{n}1.0 nexthop via 172.21.{n}2.0")
    network.publish()
    assert_tunnel(a, b, 1350)
    assert connect(a.pod, b, b.addresses[0])[1].getpeername()[0] == a.addresses[0]
    assert preflight(a, b) == []
    assert preflight(a, vip=VirtualIP("172.20.0.100")) == [("VirtualIP-Subnet", "error")]
    pool = ServiceLoadBalancer(("172.21.11.0",))
    assert preflight(a, service_load_balancer=pool) == [("VirtualIP-Interface", "error")]
    assert preflight(a, service_load_balancer=replace(pool, interface="up1")) == []
    named = ServiceLoadBalancer(pools=(AddressPool("public", pool.addresses, interface="up1"),))
    assert preflight(a, service_load_balancer=named) == []

    a.sh(f"ip route delete {b.addresses[0]}; ip link delete {DEVICE}")  # a boot while the other host is down
    a.apply()
    assert a.routes() == dict.fromkeys(b.cidrs, DEVICE)


def test_tunnel_can_be_required_between_neighbors(network: Network) -> None:
    network.cluster = replace(network.cluster, pod_tunnel="always")
    a, b = pair(network)
    network.publish()
    assert_tunnel(a, b)


def start_wireguard(host: PodHost, peer: PodHost, keys: dict[str, Path]) -> None:
    """Create a device with the host's name, which is unique on the machine, as that of its control socket must be."""
    wg = debian.unpacked("bookworm", "wireguard-tools") / "usr/bin/wg"
    binary = debian.unpacked("bookworm", "wireguard-go") / "usr/bin/wireguard-go"
    command = (*MORTAL, "ip", "netns", "exec", host.name, binary, "--foreground", host.name)
    process = host.network.stack.enter_context(subprocess.Popen(command, stderr=subprocess.DEVNULL))
    host.network.stack.callback(process.terminate)
    wait_for(Path(f"/run/wireguard/{host.name}.sock").exists, "wireguard-go")
    public = sh("sh", "-c", f"{wg} pubkey < {keys[peer.name]}").strip()
    host.sh(f"""{wg} set {host.name} listen-port 51820 fwmark 51820 private-key {keys[host.name]} \
            peer {public} endpoint [{peer.addresses[1]}]:51820 allowed-ips {peer.addresses[0]}/32
        ip link set {host.name} up mtu 1420""")


@pytest.mark.parametrize("has_own_table", [False, pytest.param(True, marks=pytest.mark.slow)])
def test_wireguard_that_starts_after_the_agent(network: Network, tmp_path: Path, has_own_table: bool) -> None:
    a, b = pair(network)
    keys = {host.name: tmp_path / f"{host.name}.key" for host in (a, b)}
    for n, host in enumerate((a, b), 1):
        host.addresses = (f"172.30.0.{n}", host.addresses[1])
        keys[host.name].write_text(f"{'BC'[n - 1] * 42}A=")
    for host in (a, b):
        with contextlib.suppress(KubefortError):
            host.receive(network.table)
        assert not has_tunnel(host)
    for host, peer in ((a, b), (b, a)):
        start_wireguard(host, peer, keys)
        host.sh(f"ip address add {host.addresses[0]}/{32 if has_own_table else 24} dev {host.name}")
        if has_own_table:  # as wg-quick sets it up for a default route
            host.sh(f"""ip route add default dev {host.name} table 51820; ip rule add not fwmark 51820 table 51820
                ip rule add table main suppress_prefixlength 0""")
        host.apply()
    assert_tunnel(a, b, 1370)
    assert exchange(*connect(a.pod, b, b.addresses[0])) == a.addresses[0]
    receiver, sender = (host.pod.socket(b.pods[0], socket.SOCK_DGRAM) for host in (b, a))
    receiver.bind((b.pods[0], 0))
    for _ in range(3):  # the pod learns the path MTU from the first one
        sender.sendto(bytes(4000), receiver.getsockname())
    assert len(receiver.recv(5000)) == 4000
    assert preflight(a, b) == []
    if not has_own_table:
        vip = VirtualIP("172.30.0.100")
        assert preflight(a, b, vip=vip) == preflight(a, vip=vip) == [("VirtualIP-Interface", "error")]
        assert preflight(a, b, vip=VirtualIP("172.16.1.100")) == []  # VRRP can run over WireGuard
        assert preflight(a, b, vip=VirtualIP("172.16.1.100", transport="multicast")) == [("VirtualIP-Subnet", "error")]
