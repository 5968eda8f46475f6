from pathlib import Path
from typing import Any

import msgspec
import pytest
from kubefort.firewall.rules import for_host
from kubefort.kubeadm.proxy import proxy_configuration
from kubefort.kubeadm.run_modes import run_modes
from kubefort.model.hosts.spec import Node, NodeSpec, VipKeyReference
from kubefort.model.network import vip_services
from kubefort.model.network.service_addresses import ALL_NETWORKS, AddressPool, ServiceAddress, ServiceLoadBalancer
from kubefort_agent.core.components.component import Context
from kubefort_agent.features.service_addresses.resources import ServicesConfig, services_file, usable_networks
from kubefort_agent.features.virtual_ip.resources import virtual_ip
from kubefort_agent.system import Host
from kubefort_agent.system.facts import HostFacts

from tests.support.agent.specs import CP1, KEYS, VIP, make_cluster, make_spec

WORKER = Node("w1", "10.30.0.21", "worker")
POOL = ServiceLoadBalancer(("10.30.0.200-10.30.0.220",))
KEY = VipKeyReference(3, "service-key-3")
ROUTES = """\
Iface	Destination	Gateway 	Flags	RefCnt	Use	Metric	Mask		MTU	Window	IRTT
eth0	00000000	01001E0A	0003	0	0	0	00000000	0	0	0
eth0	00001E0A	00000000	0001	0	0	0	00FFFFFF	0	0	0
bond7	00001F0A	00000000	0001	0	0	0	00FFFFFF	0	0	0
"""
ROUTES6 = f"fd{'0' * 30} 40 {'0' * 32} 00 {'0' * 32} 00000100 00000001 00000000 00000001 eth6\n"


@pytest.fixture
def root(tmp_path: Path) -> Path:
    (tmp_path / "proc/net").mkdir(parents=True)
    (tmp_path / "proc/net/route").write_text(ROUTES)
    (tmp_path / "proc/net/ipv6_route").write_text(ROUTES6)
    return tmp_path


def spec(*addresses: str, node: Node = WORKER, pool: ServiceLoadBalancer = POOL, **cluster: Any) -> NodeSpec:
    shared = tuple(ServiceAddress(each, "ns/web", ("10.30.0.22", node.address)) for each in addresses)
    return make_spec(
        make_cluster(service_load_balancer=pool, **cluster),
        node,
        service_addresses=shared,
        service_key=KEY,
        vip_keys=KEYS[:1] if node is CP1 else (),
    )


def test_each_address_gets_the_interface_of_its_network(root: Path) -> None:
    addresses = ("10.30.0.200", "10.31.0.200", "fd00::200", "192.0.2.1")
    made = services_file(spec(*addresses), {3: "aa" * 32}, root)
    assert (made.interface, [each.interface for each in made.addresses]) == ("eth0", ["eth0", "bond7", "eth6", ""])
    named = services_file(spec(*addresses, pool=ServiceLoadBalancer((), interface="vlan9")), {3: "aa" * 32}, root)
    assert (named.interface, {each.interface for each in named.addresses}) == ("eth0", {"vlan9"})


def test_a_host_names_the_networks_in_which_it_can_hold_addresses_of_the_pool(root: Path) -> None:
    pool = ServiceLoadBalancer(("10.31.0.200-10.31.1.9", "198.51.100.200", "fd00::200"))
    assert usable_networks(pool, root) == ("10.31.0.0/24", "fd00::/64")
    named = ServiceLoadBalancer(pool.addresses, interface="vlan9")
    assert usable_networks(named, root) == ()
    (root / "sys/class/net/vlan9").mkdir(parents=True)
    assert usable_networks(named, root) == ALL_NETWORKS


async def test_file_has_only_the_service_key_and_survives_a_link_that_is_down(root: Path) -> None:
    host, resource = Host(root=root), ServicesConfig(spec("10.30.0.200", node=CP1, vip=VIP))
    (root / "var/lib/kubefort/secrets").mkdir(parents=True)
    (root / "var/lib/kubefort/secrets" / KEY.secret).write_bytes(b"\3" * 32)
    await resource.apply(host)
    assert await resource.diff(host) == ()
    path = host.path(vip_services.CONFIG_PATH)
    assert path.stat().st_mode & 0o777 == 0o600
    (root / "proc/net/route").write_text(ROUTES.splitlines()[0])
    await resource.apply(host)
    made = vip_services.load(path)
    assert made is not None
    assert (made.interface, [(key.id, key.secret) for key in made.auth.keys]) == ("eth0", [(3, "03" * 32)])


def test_the_unit_runs_once_and_only_on_hosts_with_an_address() -> None:
    def kinds(given: NodeSpec) -> list[str]:
        return [type(each).__name__ for each in virtual_ip(Context(given, HostFacts()))]

    assert (kinds(spec()), "kubefort-vip" in run_modes(spec())) == ([], False)
    assert kinds(spec("10.30.0.200")) == ["Secret", "ServicesConfig", "Unit"]
    assert "kubefort-vip" in run_modes(spec("10.30.0.200"))
    assert kinds(spec("10.30.0.200", node=CP1, vip=VIP)) == ["Secret", "VipConfig", "Unit", "Secret", "ServicesConfig"]


def test_the_firewall_of_a_worker_allows_advertisements() -> None:
    rules = for_host(spec("10.30.0.200"))
    assert (rules.vrrp, rules.routers) == (True, ("10.30.0.22",))
    assert not for_host(make_spec(make_cluster(vip=VIP), WORKER)).vrrp


def test_ipvs_nodes_do_not_answer_arp_for_service_addresses() -> None:
    cluster = make_cluster(service_load_balancer=POOL, kube_proxy={"mode": "ipvs", "ipvs": {"scheduler": "lc"}})
    assert proxy_configuration(cluster, "")["ipvs"] == {"scheduler": "lc", "strictARP": True}


def test_each_pool_has_its_own_interface_and_bgp_pools_have_none(root: Path) -> None:
    (root / "sys/class/net/vlan9").mkdir(parents=True)
    named, absent = (
        AddressPool("a", ("192.0.2.8/30",), interface="vlan9"),
        AddressPool("b", ("192.0.2.1",), interface="x"),
    )
    pools = ServiceLoadBalancer(POOL.addresses, pools=(named, absent, AddressPool("c", ("10.31.0.8/30",), "bgp")))
    assert usable_networks(pools, root) == ("10.30.0.0/24", "192.0.2.8/30")
    base = spec("10.30.0.200", "192.0.2.9", pool=pools)
    assert b"announced" not in msgspec.json.encode(services_file(base, {3: "aa" * 32}, root))
    routed = (
        ServiceAddress("10.31.0.8", "ns/a", (WORKER.address,), health_check_node_port=30000, bgp=True),
        ServiceAddress("10.31.0.9", "ns/b", draining=(WORKER.address,), bgp=True),
    )
    made = services_file(
        msgspec.structs.replace(base, service_addresses=base.service_addresses + routed), {3: "aa" * 32}, root
    )
    assert [each.interface for each in made.addresses] == ["eth0", "vlan9"]
    assert [(each.local, each.leaving) for each in made.announced or ()] == [(True, False), (False, True)]
