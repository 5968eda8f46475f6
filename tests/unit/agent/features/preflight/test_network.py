from collections.abc import Callable
from pathlib import Path

import msgspec
import pytest
from kubefort.model.hosts.spec import Node, NodeSpec
from kubefort.model.network.service_addresses import ServiceLoadBalancer
from kubefort.model.network.vip import ObservedRouter, VipProbe
from kubefort.model.settings.cluster import Cluster, ComponentSettings, VirtualIP
from kubefort_agent.features.preflight import firewall, network
from kubefort_agent.features.virtual_ip import checks
from kubefort_agent.system import Host, facts

from tests.support.agent.binaries import FakeBinaries

Place = Callable[[str, str], Path]

WORKER = NodeSpec(1, Cluster("v1.36.2"), Node("n1", "192.0.2.1", "worker"), "enrolled")
DUAL = msgspec.structs.replace(
    WORKER,
    cluster=Cluster(
        "v1.36.2",
        pod_subnets=("10.244.0.0/16", "fd00:1::/56"),
        service_subnets=("10.96.0.0/12", "fd00:2::/112"),
        pod_network="manifest",
    ),
)
VIP = VirtualIP("192.0.2.100")
MASTER = msgspec.structs.replace(
    WORKER, cluster=Cluster("v1.36.2", vip=VIP), node=Node("n1", "192.0.2.1", "control-plane")
)
MEMBER = Node("n2", "192.0.2.2", "control-plane")
ROUTES = "Iface Destination Gateway Flags RefCnt Use Metric Mask MTU Window IRTT\n"


def route6(network: str, length: int, flags: int = 1, device: str = "eth0") -> str:
    packed = "".join(part.zfill(4) for part in network.split(":")).ljust(32, "0")
    return f"{packed} {length:02x} {'0' * 32} 00 {'0' * 32} 00000100 00000001 00000000 {flags:08x} {device}\n"


async def test_subnet_that_overlaps_a_route_is_reported(host: Host, place: Place) -> None:
    place("/proc/net/route", ROUTES + "eth0 0000600A 00000000 0001 0 0 0 0000FFFF 0 0 0\n")
    (check,) = await network.subnets(host, WORKER)
    assert all(fact in check.message for fact in ("service subnet 10.96.0.0/12", "10.96.0.0/16"))
    place("/proc/net/route", ROUTES + "eth0 00000000 0102000A 0003 0 0 0 00000000 0 0 0\n")
    assert await network.subnets(host, WORKER) == []


async def test_ipv6_subnet_that_overlaps_a_route_is_reported(host: Host, place: Place) -> None:
    usual = route6("0", 0) + route6("fe80", 64) + route6("ff00", 8) + route6("fd00:2", 128, 0x80200001, "lo")
    place("/proc/net/ipv6_route", usual)
    assert await network.subnets(host, DUAL) == []
    place("/proc/net/ipv6_route", usual + route6("fd00:1", 64))
    (check,) = await network.subnets(host, DUAL)
    assert all(fact in check.message for fact in ("pod subnet fd00:1::/56", "fd00:1::/64"))
    assert "ip -6 route" in check.hint


@pytest.mark.parametrize("path", ["/etc/resolv.conf", "/run/systemd/resolve/resolv.conf"])
@pytest.mark.parametrize(
    ("server", "subnet"),
    [("10.244.0.53", "10.244.0.0/16"), ("10.96.0.10", "10.96.0.0/12"), ("fd00:2::53", "fd00:2::/112")],
)
async def test_name_server_in_a_subnet_is_reported(
    host: Host, place: Place, path: str, server: str, subnet: str
) -> None:
    place("/proc/net/route", ROUTES + "eth0 00000000 010200C0 0003 0 0 0 00000000 0 0 0\n")
    place(path, f"nameserver 192.0.2.53\nnameserver fe80::1%eth0\nnameserver {server}\n")
    (check,) = await network.subnets(host, DUAL)
    assert (check.name, check.severity) == ("SubnetOverlap", "error")
    assert all(fact in check.message for fact in (server, subnet, path))


async def test_name_servers_stop_no_upgrade_and_the_cluster_dns_is_allowed_later(host: Host, place: Place) -> None:
    place("/etc/resolv.conf", "nameserver 10.96.0.10\nnameserver 10.244.0.53\n")
    joining = msgspec.structs.replace(WORKER, peers=(MEMBER,))
    assert [check.severity for check in await network.subnets(host, joining)] == ["error"]
    member = msgspec.structs.replace(WORKER, stage="node")
    assert [check.severity for check in await network.subnets(host, member)] == ["warning"]


async def test_parts_of_a_default_route_are_no_networks(host: Host, place: Place) -> None:
    halves = "".join(f"wg0 {each} 00000000 0001 0 0 0 00000080 0 0 0\n" for each in ("00000000", "00000080"))
    place("/proc/net/route", ROUTES + halves + "tun0 00000008 0100080A 0003 0 0 0 000000F8 0 0 0\n")
    place("/proc/net/ipv6_route", route6("0", 1) + route6("8000", 1) + route6("2000", 3) + route6("fc00", 7))
    assert await network.subnets(host, DUAL) == []
    assert [check.severity for check in checks.outside_subnets(host, VIP)] == ["error"]


@pytest.mark.parametrize(
    ("route", "member", "severities"),
    [
        ("0001F40A 00000000 0001 0 0 0 00FFFFFF", "192.0.2.2", ["error"]),
        ("0001F40A 00000000 0001 0 0 0 00FFFFFF", "10.244.1.11", ["warning"]),
        ("0000000A 00000000 0001 0 0 0 000000FF", "192.0.2.2", ["error"] * 2),
        ("0000000A 010200C0 0003 0 0 0 000000FF", "192.0.2.2", ["warning"] * 2),
    ],
    ids=["own-network", "cluster-runs-there", "wider-own-network", "wider-through-gateway"],
)
async def test_overlap_that_works_is_a_warning(
    host: Host, place: Place, route: str, member: str, severities: list[str]
) -> None:
    place("/proc/net/route", f"{ROUTES}eth0 {route} 0 0 0\n")
    spec = msgspec.structs.replace(WORKER, peers=(Node("cp", member, "control-plane"),))
    assert [check.severity for check in await network.subnets(host, spec)] == severities


async def test_listen_address_must_be_assigned_to_a_control_plane_host(
    host: Host, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(facts, "addresses", lambda: ("192.0.2.1",))
    for address, errors in (("192.0.2.1", 0), ("${KUBEFORT_HOST_ADDRESS}", 0), ("192.0.2.2", 1)):
        components = {"kube-scheduler": ComponentSettings(extra_args={"bind-address": address})}
        spec = msgspec.structs.replace(MASTER, cluster=Cluster("v1.36.2", components=components))
        assert len(await network.own_address(host, spec)) == errors


async def test_advertise_address_must_be_assigned_to_host(host: Host, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(facts, "addresses", lambda: ("192.0.2.1",))
    assert await network.own_address(host, WORKER) == []
    monkeypatch.setattr(facts, "addresses", lambda: ("192.0.2.7", "2001:db8::1"))
    (check,) = await network.own_address(host, WORKER)
    assert "192.0.2.7, 2001:db8::1" in check.message
    over_ipv6 = msgspec.structs.replace(WORKER, node=Node("n1", "2001:db8::1", "worker"))
    assert await network.own_address(host, over_ipv6) == []


async def test_forwarding_that_cannot_be_enabled_is_an_error(
    host: Host, place: Place, monkeypatch: pytest.MonkeyPatch
) -> None:
    place("/proc/sys/net/ipv4/ip_forward", "0\n")
    assert await network.ip_forwarding(host, WORKER) == []
    (off,) = await network.ip_forwarding(host, DUAL)
    assert (off.name, "ipv6.disable=1" in off.hint) == ("FileContent--proc-sys-net-ipv6-conf-all-forwarding", True)
    place("/proc/sys/net/ipv6/conf/all/forwarding", "1\n")
    monkeypatch.setattr("os.access", lambda path, mode: False)
    (fixed,) = await network.ip_forwarding(host, DUAL)
    assert (fixed.name, fixed.severity) == ("FileContent--proc-sys-net-ipv4-ip_forward", "error")


async def test_advertised_default_route_requires_accept_ra_2(host: Host, place: Place) -> None:
    place("/proc/net/ipv6_route", route6("0", 0, 0x00450003, "ens3.7") + route6("0", 0, 0x3))
    place("/proc/sys/net/ipv6/conf/ens3.7/accept_ra", "1\n")
    assert await network.router_advertisements(host, WORKER) == []
    (check,) = await network.router_advertisements(host, DUAL)
    assert "default route of ens3.7" in check.message
    assert "net/ipv6/conf/ens3.7/accept_ra = 2" in check.hint
    place("/proc/sys/net/ipv6/conf/ens3.7/accept_ra", "2\n")
    assert await network.router_advertisements(host, DUAL) == []


async def test_forward_drop_policy_is_reported(host: Host, binaries: FakeBinaries) -> None:
    for name in ("iptables", "ip6tables"):
        binaries.add(name, "-P FORWARD DROP")
    found = await firewall.forward_policy(host, DUAL)
    assert [check.hint for check in found] == ["iptables -P FORWARD ACCEPT", "ip6tables -P FORWARD ACCEPT"]
    assert await firewall.forward_policy(host, WORKER) == []


async def test_a_managed_firewall_is_reported_only_for_the_ports_of_a_network_plugin(
    host: Host, place: Place, binaries: FakeBinaries
) -> None:
    for name in ("ufw", "nft", "iptables"):
        binaries.add(name, "-P FORWARD DROP")
    place("/etc/ufw/ufw.conf", "# ENABLED=yes\nENABLED=no\n")
    assert await firewall.services(host, DUAL) == []
    place("/etc/ufw/ufw.conf", "ENABLED=yes\n")
    assert await firewall.services(host, MASTER) == []
    (check,) = await firewall.services(host, DUAL)
    assert (check.name, "8472/udp" in check.hint) == ("Firewalld", True)
    assert await firewall.forward_policy(host, DUAL) == []


@pytest.mark.parametrize(
    ("nftables", "iptables"),
    [
        ("type filter hook input priority filter; policy drop;", "-P INPUT ACCEPT"),
        ("", "-P INPUT DROP"),
        ("", "-A INPUT -j REJECT --reject-with icmp-host-prohibited"),
    ],
)
async def test_another_firewall_is_reported_with_all_ports(
    host: Host, binaries: FakeBinaries, nftables: str, iptables: str
) -> None:
    binaries.add("nft", nftables)
    binaries.add("iptables", iptables)
    balanced = Cluster("v1.36.2", vip=VIP, load_balancer="haproxy")
    (check,) = await firewall.other_firewall(host, msgspec.structs.replace(MASTER, cluster=balanced))
    ports = (
        "7443",
        "7444",
        "6443",
        "8443",
        "2379",
        "2380",
        "10250",
        "30000-32767/udp",
        "protocol 112",
        "10.244.0.0/16",
    )
    assert [each for each in ports if each not in check.hint] == []
    assert "6443" not in (await firewall.other_firewall(host, WORKER))[0].hint


SUBNET = "bond0.7 000200C0 00000000 0001 0 0 0 00FFFFFF 0 0 0\n"


def test_virtual_ip_outside_all_subnets_is_reported(host: Host, place: Place) -> None:
    place("/proc/net/route", ROUTES + SUBNET + "wg0 00000000 00000000 0001 0 0 0 00000000 0 0 0\n")
    given = (VIP, VirtualIP("203.0.113.9"), VirtualIP("203.0.113.9", "bond0.7"))
    found = [[check.severity for check in checks.outside_subnets(host, each)] for each in given]
    assert found == [[], ["error"], ["warning"]]


def router(address: str, vrid: int) -> ObservedRouter:
    return ObservedRouter(
        address=address,
        vrid=vrid,
        version=3,
        priority=100,
        interval_ms=1000,
        addresses=("192.0.2.200",),
        authenticated=False,
    )


def test_a_lower_vrid_is_suggested_only_if_it_is_free() -> None:
    observed = VipProbe(speakers=(router("192.0.2.8", 255), router("192.0.2.9", 1)), in_use="")
    (foreign,) = checks.foreign_routers(MASTER, msgspec.structs.replace(VIP, vrid=255), observed)
    assert "`vrid: 2`" in foreign.hint


@pytest.mark.parametrize(("service_vrid", "suggested"), [(None, 53), (52, 53), (53, 52)])
def test_the_suggested_vrid_is_not_that_of_the_service_addresses(service_vrid: int | None, suggested: int) -> None:
    addresses = ServiceLoadBalancer(("192.0.2.200-192.0.2.210",), vrid=service_vrid) if service_vrid else None
    spec = msgspec.structs.replace(MASTER, cluster=Cluster("v1.36.2", vip=VIP, service_load_balancer=addresses))
    (foreign,) = checks.foreign_routers(spec, VIP, VipProbe(speakers=(router("192.0.2.8", 51),), in_use=""))
    assert f"`vrid: {suggested}`" in foreign.hint


def test_foreign_routers_with_same_vrid_are_reported_with_a_free_vrid() -> None:
    observed = VipProbe(speakers=(router("192.0.2.8", 51), router("192.0.2.9", 52), router("192.0.2.2", 51)), in_use="")
    first, second = checks.foreign_routers(MASTER, VIP, observed)
    assert all(fact in first.message for fact in ("192.0.2.8", "VRID 51", "192.0.2.200"))
    assert "`vrid: 53`" in first.hint
    assert "router 192.0.2.2 for" in second.message
    (foreign,) = checks.foreign_routers(msgspec.structs.replace(MASTER, peers=(MEMBER,)), VIP, observed)
    assert "192.0.2.8" in foreign.message


def test_a_host_that_has_the_virtual_ip_is_reported() -> None:
    observed = VipProbe(speakers=(), in_use="192.0.2.100 is in use by 02:00:00:00:00:01")
    (check,) = checks.holder(observed)
    assert (check.severity, "in use by 02:00:00:00:00:01" in check.message) == ("error", True)
    assert checks.holder(VipProbe(speakers=(), in_use="")) == []


async def test_unusable_virtual_ip_is_reported(host: Host, place: Place, monkeypatch: pytest.MonkeyPatch) -> None:
    place("/proc/net/route", ROUTES)
    (nowhere,) = await checks.virtual_ip(host, MASTER)
    assert (nowhere.name, "vip.interface" in nowhere.hint) == ("VirtualIP-Interface", True)
    monkeypatch.setattr(facts, "addresses", lambda: ("192.0.2.100",))
    (own,) = await checks.virtual_ip(host, MASTER)
    assert "already assigned" in own.message
    other = msgspec.structs.replace(MASTER, cluster=Cluster("v1.36.2", vip=VirtualIP("2001:db8::100")))
    (family,) = await checks.virtual_ip(host, other)
    assert "IP families" in family.message
    assert await checks.virtual_ip(host, WORKER) == []


async def test_control_plane_address_must_be_of_the_family_of_the_first_service_subnet(
    host: Host, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(facts, "addresses", lambda: ("2001:db8::1",))
    node = Node("n1", "2001:db8::1", "control-plane")
    for subnets, errors in ((("10.96.0.0/12", "fd00:2::/112"), 1), (("fd00:2::/112",), 0)):
        spec = msgspec.structs.replace(MASTER, node=node, cluster=Cluster("v1.36.2", service_subnets=subnets))
        assert len(await network.own_address(host, spec)) == errors
