from __future__ import annotations

from collections.abc import Callable
from pathlib import Path

import msgspec
import pytest
from kubefort.model.cluster import Cluster, VirtualIP
from kubefort.model.spec import Node, NodeSpec
from kubefort.model.vip import ObservedRouter, VipProbe
from kubefort_agent.host import Host
from kubefort_agent.preflight import firewall, network, virtualip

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


async def test_subnets_that_the_host_routes_elsewhere(host: Host, place: Place) -> None:
    place("/proc/net/route", ROUTES + "eth0 0000600A 00000000 0001 0 0 0 0000FFFF 0 0 0\n")
    (check,) = await network.subnets(host, WORKER)
    assert "service subnet 10.96.0.0/12 overlaps 10.96.0.0/16" in check.message
    place("/proc/net/route", ROUTES + "eth0 00000000 0102000A 0003 0 0 0 00000000 0 0 0\n")
    assert await network.subnets(host, WORKER) == []


async def test_ipv6_subnets_that_the_host_routes_elsewhere(host: Host, place: Place) -> None:
    usual = route6("0", 0) + route6("fe80", 64) + route6("ff00", 8) + route6("fd00:2", 128, 0x80200001, "lo")
    place("/proc/net/ipv6_route", usual)
    assert await network.subnets(host, DUAL) == []
    place("/proc/net/ipv6_route", usual + route6("fd00:1", 64))
    (check,) = await network.subnets(host, DUAL)
    assert "pod subnet fd00:1::/56 overlaps fd00:1::/64" in check.message
    assert "ip -6 route" in check.hint


async def test_an_address_that_is_not_ours(host: Host, place: Place) -> None:
    place("/proc/net/fib_trie", "           |-- 192.0.2.1\n              /32 host LOCAL\n")
    assert await network.own_address(host, WORKER) == []
    place("/proc/net/fib_trie", "           |-- 192.0.2.7\n              /32 host LOCAL\n")
    place("/proc/net/if_inet6", f"{'0' * 31}1 01 80 10 80 lo\n20010db8{'0' * 23}1 02 40 00 80 eth0\n")
    (check,) = await network.own_address(host, WORKER)
    assert "its addresses are 192.0.2.7, 2001:db8::1" in check.message
    over_ipv6 = msgspec.structs.replace(WORKER, node=Node("n1", "2001:db8::1", "worker"))
    assert await network.own_address(host, over_ipv6) == []


async def test_forwarding_that_cannot_be_turned_on(host: Host, place: Place, monkeypatch: pytest.MonkeyPatch) -> None:
    place("/proc/sys/net/ipv4/ip_forward", "0\n")
    assert await network.ip_forwarding(host, WORKER) == []
    (off,) = await network.ip_forwarding(host, DUAL)
    assert (off.name, "ipv6.disable=1" in off.hint) == ("FileContent--proc-sys-net-ipv6-conf-all-forwarding", True)
    place("/proc/sys/net/ipv6/conf/all/forwarding", "1\n")
    monkeypatch.setattr("os.access", lambda path, mode: False)
    (fixed,) = await network.ip_forwarding(host, DUAL)
    assert (fixed.name, fixed.severity) == ("FileContent--proc-sys-net-ipv4-ip_forward", "error")


async def test_a_default_route_that_would_go_when_the_host_forwards(host: Host, place: Place) -> None:
    place("/proc/net/ipv6_route", route6("0", 0, 0x00450003, "ens3.7") + route6("0", 0, 0x3))
    place("/proc/sys/net/ipv6/conf/ens3.7/accept_ra", "1\n")
    assert await network.router_advertisements(host, WORKER) == []
    (check,) = await network.router_advertisements(host, DUAL)
    assert "default route of ens3.7" in check.message
    assert "net/ipv6/conf/ens3.7/accept_ra = 2" in check.hint
    place("/proc/sys/net/ipv6/conf/ens3.7/accept_ra", "2\n")
    assert await network.router_advertisements(host, DUAL) == []


async def test_a_firewall_that_drops_what_is_forwarded(host: Host, binaries: FakeBinaries) -> None:
    for program in ("iptables", "ip6tables"):
        binaries.add(program, "print('-P FORWARD DROP')")
    found = await firewall.forward_policy(host, DUAL)
    assert [check.hint for check in found] == ["iptables -P FORWARD ACCEPT", "ip6tables -P FORWARD ACCEPT"]
    assert await firewall.forward_policy(host, WORKER) == []


async def test_firewalls_that_close_ports(host: Host, place: Place) -> None:
    place("/etc/ufw/ufw.conf", "# ENABLED=yes\nENABLED=no\n")
    assert await firewall.services(host, MASTER) == []
    await host.systemd.start("firewalld.service")
    place("/etc/ufw/ufw.conf", "ENABLED=yes\n")
    found = await firewall.services(host, MASTER)
    assert [check.hint for check in found] == ["systemctl disable --now firewalld", "ufw disable"]
    assert "2379, 2380 and 10250, IP protocol 112 (VRRP) here" in found[0].message
    assert "6443" not in (await firewall.services(host, WORKER))[0].message


def speaker(address: str, vrid: int) -> ObservedRouter:
    return ObservedRouter(
        address=address,
        vrid=vrid,
        version=3,
        priority=100,
        interval_ms=1000,
        addresses=("192.0.2.200",),
        authenticated=False,
    )


def test_strangers_with_our_vrid_are_named_with_a_free_one() -> None:
    heard = VipProbe(speakers=(speaker("192.0.2.8", 51), speaker("192.0.2.9", 52), speaker("192.0.2.2", 51)), in_use="")
    first, second = virtualip.foreign_routers(MASTER, VIP, heard)
    assert "192.0.2.8 speaks VRRP here with the VRID 51, for 192.0.2.200" in first.message
    assert "`vrid: 53`" in first.hint
    assert "192.0.2.2 speaks" in second.message
    (stranger,) = virtualip.foreign_routers(msgspec.structs.replace(MASTER, peers=(MEMBER,)), VIP, heard)
    assert "192.0.2.8" in stranger.message


def test_the_address_may_be_held_by_a_member_only() -> None:
    heard = VipProbe(speakers=(), in_use="192.0.2.100 is in use by 02:00:00:00:00:01")
    (check,) = virtualip.holder(MASTER, VIP, heard)
    assert (check.severity, "in use by 02:00:00:00:00:01" in check.message) == ("error", True)
    assert virtualip.holder(msgspec.structs.replace(MASTER, peers=(MEMBER,)), VIP, heard) == []


async def test_a_virtual_ip_that_cannot_be_held_here(host: Host, place: Place) -> None:
    place("/proc/net/route", ROUTES)
    (nowhere,) = await virtualip.virtual_ip(host, MASTER)
    assert (nowhere.name, "vip.interface" in nowhere.hint) == ("VirtualIP-Interface", True)
    place("/proc/net/fib_trie", "           |-- 192.0.2.100\n              /32 host LOCAL\n")
    (own,) = await virtualip.virtual_ip(host, MASTER)
    assert "an address of this host already" in own.message
    other = msgspec.structs.replace(MASTER, cluster=Cluster("v1.36.2", vip=VirtualIP("2001:db8::100")))
    (family,) = await virtualip.virtual_ip(host, other)
    assert "not of one family" in family.message
    assert await virtualip.virtual_ip(host, WORKER) == []
