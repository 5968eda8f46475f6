"""The pod network across subnets, with the real kernel. All hosts filter IPv4 by the strict reverse path."""

import asyncio
import contextlib
import socket
import struct
from collections.abc import Iterator
from pathlib import Path

import pytest
from kubefort.errors import KubefortError
from kubefort.model.network.bgp import Bgp
from kubefort.model.network.tunnel import DEVICE, PORT, VNI, TunnelUse
from kubefort_agent.core.reconcile.drift_watch import DriftWatcher
from kubefort_agent.system import Host
from kubefort_agent.system.network import tunnel, tunnel_filter
from msgspec.structs import replace

from tests.support.netns import pod_hosts
from tests.support.netns.pod_hosts import Namespace, Network, assert_pods_connect, connect, exchange, has_tunnel

pytestmark = pytest.mark.e2e

UDP = socket.SOCK_DGRAM


@pytest.fixture
def network(tmp_path: Path) -> Iterator[Network]:
    with pod_hosts.network(tmp_path) as made:
        yield made


@pytest.mark.parametrize("over_ipv6", [False, pytest.param(True, marks=pytest.mark.slow)])
def test_running_cluster_gains_and_loses_a_subnet(network: Network, over_ipv6: bool) -> None:
    network.over_ipv6 = over_ipv6
    a, b = network.join(1, 1)
    held = connect(a.pod, b.pod, b.pods[0])
    assert not has_tunnel(a)
    network.router.sh(f"sysctl -w {'net.ipv4.ip_forward' if over_ipv6 else 'net.ipv6.conf.all.forwarding'}=0")

    (c,) = network.join(2)
    assert a.routes() == dict.fromkeys(b.cidrs, "eth0") | dict.fromkeys(c.cidrs, DEVICE)
    assert [host.diff() for host in network.hosts] == [(), (), ()]
    assert f"mtu {1430 if over_ipv6 else 1450} " in a.sh(f"ip link show {DEVICE}")
    assert a.host.routes.mtu_to_hosts == (1430 if over_ipv6 else 1450)
    exchange(*held)
    assert_pods_connect(a, c)
    assert "mtu" not in a.pod.sh("ip route show cache; ip -6 route show cache")  # TCP needed no ICMP
    for own, gateway, address in zip(a.addresses, a.gateways, c.pods, strict=True):
        assert exchange(*connect(a, c.pod, address)) == gateway
        assert exchange(*connect(a, c.pod, address, source=own)) == gateway
    assert exchange(*connect(c.pod, a, a.addresses[over_ipv6])) == c.addresses[over_ipv6]

    for address in c.pods:
        receiver, sender = c.pod.socket(address, UDP), a.pod.socket(address, UDP)
        receiver.bind((address, 0))
        sender.connect(receiver.getsockname())
        sender.send(bytes(1450))  # the pod learns the path MTU from this one
        with pytest.raises(OSError, match=r"\[Errno 90\]"):
            sender.recv(1)
        for size in (1450, 9000):
            sender.send(bytes(size))
            assert len(receiver.recv(10000)) == size

    network.hosts.remove(c)
    network.publish()
    assert not has_tunnel(a)
    assert a.diff() == ()
    exchange(*held)


def test_only_hosts_can_send_tunnel_packets(network: Network) -> None:
    a, b, c = network.join(1, 1, 2)
    receiver = c.pod.socket(c.pods[0], UDP)
    receiver.bind((c.pods[0], 9000))

    def inject(sender: Namespace, to: str, text: bytes, port: int = PORT) -> None:
        addresses = socket.inet_aton(a.pods[0]) + socket.inet_aton(c.pods[0])
        header = struct.pack("!BBHIBB", 0x45, 0, 28 + len(text), 0, 64, 17)
        checksum = -sum(struct.unpack("!9H", header + addresses)) % 0xFFFF
        packet = header + struct.pack("!H8s4H", checksum, addresses, 9000, 9000, 8 + len(text), 0) + text
        frame = tunnel.mac(socket.inet_aton(c.addresses[0])) + b"\x02\0\0\0\0\x01\x08\0" + packet
        sender.socket(to, UDP).sendto(struct.pack("!II", 1 << 27, VNI << 8) + frame, (to, port))

    def arriving() -> set[bytes]:
        senders = {b"outsider": network.router, b"remote pod": a.pod, b"local pod": c.pod}
        for text, sender in senders.items():
            for address in (c.addresses[0], "172.16.2.100"):
                inject(sender, address, text)
        inject(a.pod, c.addresses[0], b"service", 30000)
        inject(a.pod, b.addresses[0], b"relayed", 30000)
        inject(b, c.addresses[0], b"host")
        found = {receiver.recv(100)}
        receiver.settimeout(0.3)
        with contextlib.suppress(TimeoutError):
            for _ in range(8):
                found.add(receiver.recv(100))
        receiver.settimeout(20)
        return found

    c.sh("ip address add 172.16.2.100/32 dev eth0")  # a virtual IP
    for host in (b, c):  # a NodePort whose endpoint is the tunnel's port
        host.sh(f"""iptables -t nat -A PREROUTING -p udp --dport 30000 -j DNAT --to-destination {c.addresses[0]}:{PORT}
            iptables -t nat -A POSTROUTING -m conntrack --ctstate DNAT -j MASQUERADE""")
    assert_pods_connect(a, c)
    assert arriving() == {b"host"}
    for host in (a, b, c):
        host.sh("nft delete table inet kubefort-tunnel")
    assert arriving() == {b"host", b"outsider", b"remote pod", b"local pod", b"service", b"relayed"}
    for host in (a, b, c):
        host.apply()
    assert arriving() == {b"host"}


def test_service_traffic_with_the_masquerade_mark_crosses(network: Network) -> None:
    a, c = network.join(1, 2)
    a.sh(f"""iptables -t nat -A PREROUTING -p tcp --dport 30080 -j MARK --or-mark 0x4000
        iptables -t nat -A PREROUTING -p tcp --dport 30080 -j DNAT --to-destination {c.pods[0]}:80
        iptables -t nat -A POSTROUTING -m mark --mark 0x4000/0x4000 -j MASQUERADE --random-fully""")
    listener, client = c.pod.socket(c.pods[0]), network.router.socket(c.pods[0])
    listener.bind((c.pods[0], 80))
    listener.listen()
    client.connect((a.addresses[0], 30080))
    assert exchange(client, c.closing(listener.accept()[0])) == a.gateways[0]


def test_drift_is_repaired(network: Network) -> None:
    a, c = network.join(1, 2)
    for damage in (
        f"ip link delete {DEVICE}",
        f"ip link set {DEVICE} down",
        f"ip link set {DEVICE} mtu 1000",
        f"ip link set {DEVICE} address 02:00:00:00:00:09",
        f"ip address flush dev {DEVICE}",
        f"ip neighbor flush dev {DEVICE} nud permanent",
        f"bridge fdb replace 02:4b:ac:10:02:02 dev {DEVICE} dst 172.16.2.99",
        f"ip route replace {c.cidrs[0]} via {c.addresses[0]} dev eth0 onlink",
        "nft add element inet kubefort-tunnel hosts '{ 172.16.2.99 }'",
        "nft flush chain inet kubefort-tunnel input",
        "nft flush ruleset",
        "ip link set eth0 mtu 1400",
    ):
        a.sh(damage)
        assert a.diff(), damage
        a.apply()
    assert "mtu 1350 " in a.sh(f"ip link show {DEVICE}")
    assert_pods_connect(a, c)


def test_tunnel_returns_from_the_stored_table_but_not_without_its_filter(
    network: Network, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def fail(*_: object, **__: object) -> None:
        raise KubefortError("nft failed")

    a, c = network.join(1, 2)
    a.sh(f"ip link delete {DEVICE}; nft flush ruleset")
    a.host = Host(a.host.root)
    with monkeypatch.context() as patch:
        patch.setattr(tunnel_filter, "apply", fail)
        with pytest.raises(KubefortError):
            a.apply()
    assert not has_tunnel(a)
    a.apply()
    assert_pods_connect(a, c)


@pytest.mark.slow
def test_flushed_ruleset_wakes_the_agent(network: Network) -> None:
    a, _ = network.join(1, 2)

    async def watch() -> list[str]:
        woken = asyncio.Event()
        watcher = DriftWatcher(a.host.root, woken.set)
        watcher.listen()
        watcher.begin([a.resource])
        watcher.end((), in_sync=True)
        a.sh("nft flush ruleset")
        with contextlib.closing(watcher):
            await asyncio.wait_for(woken.wait(), 30)
        return list(watcher.since)

    assert a.run(watch) == [a.resource.key]


def test_new_address_moves_both_ends_of_the_tunnel(network: Network) -> None:
    a, c = network.join(1, 2)
    c.sh("ip address add 172.16.2.9/24 dev eth0")
    c.addresses = ("172.16.2.9", c.addresses[1])
    network.publish()
    assert a.diff() == c.diff() == ()
    assert_pods_connect(a, c)


@pytest.mark.parametrize("racks", [(1, 1), (1, 1, 2)])
def test_outage_of_the_hosts_network_changes_no_route(network: Network, racks: tuple[int, ...]) -> None:
    a, *others = network.join(*racks)
    a.sh("""ip link add other up type veth peer name end; ip link set end up; ip address add 192.0.2.1/24 dev other
        ip route add default via 192.0.2.254 metric 9""")
    before = a.routes()
    for outage in ("ip link set eth0 down", "ip address flush dev eth0 scope global"):
        a.sh(outage)
        with contextlib.suppress(KubefortError):
            a.apply()
        assert a.routes() == {cidr: device for cidr, device in before.items() if device == DEVICE} | {
            cidr: "eth0" for cidr in a.routes() if before[cidr] == "eth0"
        }
        assert has_tunnel(a) == (2 in racks)
        a.sh(a.configure)
        a.apply()
        assert a.routes() == before
    assert_pods_connect(a, others[-1])


@pytest.mark.slow
def test_host_with_a_second_address_in_the_other_subnet_agrees_with_its_hosts(network: Network) -> None:
    a, c = network.join(1, 2)
    a.sh("ip link add other up type veth peer name end; ip link set end up; ip address add 172.16.2.200/24 dev other")
    assert a.diff() == c.diff() == ()


def test_traffic_passes_at_each_step_between_the_tunnel_and_announced_ranges(network: Network) -> None:
    a, b, c = network.join(1, 1, 2)
    held = connect(a.pod, c.pod, c.pods[0])
    for each in (network.router, a, c):
        each.sh("sysctl -w net.ipv4.conf.all.rp_filter=2")
    for cidr, via in network.table.items():
        network.router.sh(f"ip route add {cidr} via {via}")
    network.cluster = replace(network.cluster, bgp=Bgp(65010, (), announce_pod_ranges=True))
    steps: tuple[TunnelUse, ...] = ("send", "receive", "", "receive", "send")
    for use in steps:
        for host in (a, c):
            host.use = use
            host.apply()
            exchange(*held)
        assert has_tunnel(a) == bool(use)
        assert a.routes().keys() == {*b.cidrs, *(c.cidrs if use == "send" else ())}
        assert_pods_connect(a, c)


def test_tunnels_of_the_hosts_owner_are_left_alone(network: Network) -> None:
    a, b = network.join(1, 1)
    a.sh(f"ip link add {DEVICE} up type vxlan id 9 dstport {PORT} remote 172.16.1.254")
    a.sh(f"ip address add 192.0.2.1/24 dev {DEVICE}")
    network.router.sh(f"ip link add own up type vxlan id 9 dstport {PORT} remote {a.addresses[0]}")
    network.router.sh("ip address add 192.0.2.2/24 dev own")
    assert a.diff() == ()
    with pytest.raises(KubefortError, match=DEVICE):
        network.join(2)
    a.run(tunnel.remove)
    assert_pods_connect(a, b)

    a.sh(f"ip link set {DEVICE} down; ip link set {DEVICE} name own up")
    network.publish()
    assert_pods_connect(a, network.hosts[2])
    exchange(*connect(network.router, a, "192.0.2.1"))
    a.run(tunnel.remove)
    assert not has_tunnel(a)
    exchange(*connect(network.router, a, "192.0.2.1"))


@pytest.mark.slow
def test_tunnel_to_5000_hosts(network: Network) -> None:
    a, c = network.join(1, 2)
    more = {f"10.{n >> 8}.{n & 255}.0/24": f"172.17.{n >> 8}.{n & 255}" for n in range(10, 5009)}
    more |= {f"fd00:0:1:{n:x}::/64": f"2001:db8:9::{n:x}" for n in range(10, 5009)}
    a.receive(network.table | more)
    assert list(a.routes().values()) == [DEVICE] * 10_000
    assert a.diff() == ()
    assert_pods_connect(a, c)
    a.receive(network.table)
    assert len(a.sh(f"bridge fdb show dev {DEVICE}").splitlines()) == 1
