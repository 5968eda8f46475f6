"""Hosts with two uplinks, an address on lo, or a routed peer: the real kernel, BIRD 2 and 3, and FRR."""

import asyncio
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
from kubefort.errors import Unavailable
from kubefort.model.hosts.spec import Node, NodeSpec, VipKeyReference
from kubefort.model.hosts.status import BgpStatus
from kubefort.model.network.bgp import CONTROL_SOCKET, Bgp, BgpPeer, Preference
from kubefort.model.network.service_addresses import ServiceAddress, ServiceLoadBalancer
from kubefort.model.settings.cluster import VirtualIP
from kubefort_agent.core.reconcile.report import StatusReporter
from kubefort_agent.core.watchers.watcher import Scope
from kubefort_agent.features.bgp import source_address
from kubefort_agent.features.bgp.checks import out_of_reach
from kubefort_agent.features.bgp.session_status import BgpWatcher
from kubefort_agent.features.preflight import network
from kubefort_agent.features.service_addresses.resources import services_file
from kubefort_agent.features.virtual_ip import checks as virtualip
from kubefort_agent.system import Host
from msgspec.structs import replace

from tests.support.agent.specs import make_cluster, make_spec
from tests.support.bgp.fabric import Fabric, Speaker
from tests.support.netns import services
from tests.support.netns.hosts import sh, wait_for
from tests.support.netns.switch import inside

API, API6 = "192.0.2.10/32", "2001:db8::10/128"
OWN, OWN6 = "10.97.0.1", "fd97::1"
NODE = Node("cp1", OWN, "control-plane")
both_versions = pytest.mark.parametrize("major", [pytest.param(2, marks=pytest.mark.slow), 3], ids="BIRD{}".format)


@pytest.fixture
def fabric() -> Iterator[Fabric]:
    with Fabric() as made:
        yield made


@pytest.fixture
def host(fabric: Fabric) -> Speaker:
    """Return a host without a router that has its address on lo, and uplinks in 10.99.1.0/24 and 10.99.2.0/24."""
    made = Speaker(11, fabric.prefix, fabric.directory)
    fabric.hosts.append(made)
    sh("ip", "netns", "add", made.namespace)
    made.ip("link add eth0 up type veth peer eth1", "link set eth1 up", "link set lo up")
    made.ip(f"address add {OWN}/32 dev lo", f"address add {OWN6}/128 dev lo")
    made.ip("address add 10.99.1.11/24 dev eth0", "address add 10.99.2.11/24 dev eth1")
    return made


def reported(host: Speaker, peers: tuple[BgpPeer, ...]) -> BgpStatus:
    """Return what the agent reports after one poll."""
    root, found = Host(host.directory / "agent"), list[BgpStatus | None]()
    if not (socket := root.path(CONTROL_SOCKET)).is_symlink():
        socket.parent.mkdir(parents=True)
        socket.symlink_to(host.socket)

    class Recorder(StatusReporter):
        def publish(self, **fields: Any) -> None:
            found.append(fields["bgp"])

    watch = BgpWatcher(Scope(root, Recorder("host", root.root), lambda: None))
    inside(host.namespace, lambda: asyncio.run(watch.poll(host.node(address=OWN, second_address=OWN6), peers)))
    assert found[-1] is not None
    return found[-1]


@both_versions
def test_each_uplink_has_its_own_session_and_next_hop(fabric: Fabric, major: int) -> None:
    one, two = fabric.router(), fabric.router()
    host = fabric.host(one, bird=major)
    host.ip(f"address add {OWN}/32 dev lo", f"address add {OWN6}/128 dev lo")
    host.ip(f"route replace default via {one.address} src {OWN}")
    peers = tuple(router.peer(ipv6=ipv6, bfd=True) for router in (one, two) for ipv6 in (False, True))
    settings = Bgp(65010, peers, announce_host_addresses=True)
    host.announce(API, Preference.LEAVING)
    host.announce(API6)
    host.bird(settings, address=OWN, second_address=OWN6)
    second = fabric.uplink(host, two)  # it was down at boot
    for prefix in (API, API6, f"{OWN}/32", f"{OWN6}/128"):
        one.wait_next_hops(prefix, host)
        two.wait_next_hops(prefix, second[":" in prefix])
    host.bird(settings, address=OWN, second_address=OWN6)
    wait_for(lambda: [each.bfd for each in reported(host, peers).established] == ["up"] * 4, "BFD in all sessions")
    status = reported(host, peers)
    assert {each.source for each in status.sessions} == {host.address, host.address6, *second}
    assert ({*status.normal}, status.leaving) == ({API6, f"{OWN}/32", f"{OWN6}/128"}, (API,))

    written = host.configuration.read_bytes()
    host.ip("address flush dev eth1 scope global")
    host.bird(settings, address=OWN, second_address=OWN6)
    assert host.configuration.read_bytes() == written
    two.wait_next_hops(API)
    assert one.next_hops(API) == {host.address}
    host.ip(f"address add {second[0]}/24 dev eth1")
    two.wait_next_hops(API, second[0])


@pytest.mark.slow
@both_versions
def test_a_routed_peer_needs_multihop(fabric: Fabric, major: int) -> None:
    gateway, provider = fabric.router(), fabric.router()
    host = fabric.host(gateway, bird=major)
    gateway.signal_daemon()
    gateway.ip(f"link add far up type veth peer near netns {provider.namespace}")
    provider.ip("link set near up", "address add 169.254.0.1/32 dev lo")
    for router, device, number, other in ((gateway, "far", 1, 2), (provider, "near", 2, 1)):
        router.ip(f"address add 10.98.0.{number}/24 dev {device}", f"address add fd98::{number}/64 dev {device}")
        router.ip(f"route add 10.99.{other}.0/24 via 10.98.0.{other}", f"route add fd99:{other}::/64 via fd98::{other}")
    gateway.ip("route add 169.254.0.1 via 10.98.0.2")
    # FRR expects BFD packets that were sent with a TTL of 255, less this number. BIRD sends them with 64.
    for address, group in ((host.address, "hosts"), (host.address6, "hosts6")):
        provider.configure(f"neighbor {group} ebgp-multihop 255", f"neighbor {address} peer-group {group}")
    provider.configure(f"neighbor {host.address} update-source 169.254.0.1", "redistribute connected")
    peers = (BgpPeer("169.254.0.1", provider.asn, bfd=True, multihop=2), provider.peer(ipv6=True, multihop=2))
    host.announce(API)
    host.announce(API6)
    host.bird(Bgp(65010, peers, accept_routes=True))
    provider.wait_next_hops(API, "10.98.0.1")
    provider.wait_next_hops(API6, "fd98::1")
    assert provider.paths(API)[0]["nexthops"][0]["ip"] == host.address
    wait_for(lambda: {each.bfd for each in reported(host, peers).established} == {"up", ""}, "multihop BFD")
    assert {each.source for each in reported(host, peers).sessions} == {host.address, host.address6}
    assert "proto bird" not in host.inside("ip", "route", "show", "table", "all")


def test_the_source_is_in_the_subnet_of_the_peer_or_else_that_of_the_route(host: Speaker) -> None:
    def source(address: str, own: str = OWN, multihop: int = 0) -> str | None:
        return inside(host.namespace, lambda: source_address.source(BgpPeer(address, 1, multihop=multihop), own))

    host.ip("address add 10.99.1.5/24 dev eth0", "address add 10.99.3.11 peer 10.99.4.1/32 dev eth1")
    host.ip(f"route replace 10.99.2.0/24 dev eth1 src {OWN}", "route add 169.254.0.1 via 10.99.1.1")
    assert [source(each) for each in ("10.99.1.1", "10.99.2.1", "10.99.4.1")] == [
        "10.99.1.11",
        "10.99.2.11",
        "10.99.3.11",
    ]
    assert source("10.99.1.1", "10.99.1.5") == "10.99.1.5"
    assert [source("169.254.0.1", multihop=hops) for hops in (0, 2)] == [None, "10.99.1.11"]
    assert source("198.51.100.1", multihop=2) is None
    host.inside("sysctl", "-qw", "net.ipv6.conf.eth0.use_tempaddr=2", "net.ipv6.conf.eth0.accept_dad=0")
    host.ip("address add fd99:1::11/64 dev eth0 mngtmpaddr nodad", "route add fd98::/64 via fd99:1::1")
    wait_for(lambda: host.inside("ip", "-6", "address", "show", "temporary", "-tentative"), "a temporary address")
    assert {source("fd99:1::1", OWN6), source("fd98::1", OWN6, 2)} == {"fd99:1::11"}


def test_preflight_refuses_a_new_peer_that_lacks_multihop(host: Speaker) -> None:
    def checked(peer: BgpPeer, spec: NodeSpec) -> list[tuple[str, str]]:
        return inside(host.namespace, lambda: [(each.name, each.severity) for each in out_of_reach(spec, [peer])])

    routed = BgpPeer("169.254.0.1", 1)
    member = make_spec(make_cluster(bgp=Bgp(65010, (routed,))), NODE)
    new = replace(member, stage="enrolled")
    assert checked(replace(routed, multihop=2), new) == [("BGP-Route", "warning")]
    host.ip("route add default via 10.99.1.1", "link set eth1 down")
    assert checked(routed, new) == checked(routed, make_spec(node=NODE)) == [("BGP-Multihop", "error")]
    assert checked(routed, member) == [("BGP-Multihop", "warning")]
    assert checked(replace(routed, multihop=2), new) == checked(BgpPeer("10.99.2.1", 1), new) == []


def test_preflight_refuses_what_an_address_on_lo_cannot_do(host: Speaker, tmp_path: Path) -> None:
    spec = replace(make_spec(node=NODE), stage="enrolled", peers=(Node("cp2", "10.97.0.2", "control-plane"),))

    def etcd() -> list[str]:
        checks = inside(host.namespace, lambda: asyncio.run(network.address_source(Host(tmp_path), spec)))
        return [each.severity for each in checks]

    def layer2(vip: VirtualIP) -> list[str]:
        found = inside(host.namespace, lambda: asyncio.run(virtualip.across_subnets(Host(tmp_path), spec, vip)))
        return [each.name for each in found]

    host.ip("route add default via 10.99.1.1")
    assert etcd() == ["error"]
    host.ip(f"route replace default via 10.99.1.1 src {OWN}")
    assert etcd() == []
    assert layer2(VirtualIP("10.99.1.100")) == layer2(VirtualIP("10.99.1.100", "eth0")) == ["VirtualIP-Subnet"]
    assert layer2(VirtualIP("10.99.1.100", "eth0", transport="multicast")) == []


@pytest.mark.parametrize("own", [OWN, OWN6])
def test_a_host_with_its_address_on_lo_announces_service_addresses(host: Speaker, tmp_path: Path, own: str) -> None:
    address = ServiceAddress("198.51.100.1", "ns/web", (own,), bgp=True)
    cluster = make_cluster(service_load_balancer=ServiceLoadBalancer(("198.51.100.0/28",)))
    spec = make_spec(
        cluster, Node("w1", own, "worker"), service_addresses=(address,), service_key=VipKeyReference(3, "key")
    )
    made = inside(host.namespace, lambda: services_file(spec, {3: "aa" * 32}, tmp_path))
    node = services.Node(host, host)
    node.write((), interface=made.interface, source=made.source, announced=[{"address": address.address}])
    node.forwards([address.address])
    node.start()
    wait_for(lambda: address.address in host.inside("ip", "route", "show", "table", "all"), "the announcement")
    assert [each for each in node.status()["warnings"] if "Service addresses" in each] == []

    def layer2() -> object:
        shared = replace(spec, service_addresses=(replace(address, bgp=False),))
        try:
            return services_file(shared, {3: "aa" * 32}, tmp_path)
        except Unavailable as error:
            return error

    assert isinstance(inside(host.namespace, layer2), Unavailable)
