"""Two hosts that advertise addresses on WireGuard, which allows each peer only its own. The tests run in order."""

import pytest

from tests.lab import Lab, debian
from tests.lab.artifacts import CURRENT
from tests.support.cluster import blackout, checks, networks
from tests.support.cluster.operator import Operator

pytestmark = pytest.mark.timeout(900)

MTU = 1420
UNIT = "wg-quick@wg0.service"
DROP_INS = f"/etc/systemd/system/{UNIT}.d"
CONFIG = """[Interface]
Address = {address}/24
MTU = {mtu}
ListenPort = 51820
PrivateKey = {key}

[Peer]
PublicKey = {peer_key}
Endpoint = {endpoint}:51820
AllowedIPs = {peer}/32
"""
TUN = """[Service]
ExecStartPre=mkdir -p /dev/net
ExecStartPre=-mknod /dev/net/tun c 10 200
"""
"""If the kernel has no WireGuard, wg-quick starts wireguard-go, which needs a device file that a container lacks."""
LATE = """[Unit]
After=kubefort-agent.service
[Service]
ExecStartPre=sleep 10
"""


@pytest.fixture(scope="module")
def operator(lab: Lab) -> Operator:
    operator = Operator.with_hosts(lab, "trixie", CURRENT, 1, 1, with_vip=False)
    status = operator.first.read("/var/lib/dpkg/status")
    packages = debian.with_dependencies("trixie", ("wireguard-go", "wireguard-tools"), status)
    keys, endpoints = {}, {}
    for number, host in enumerate(operator.hosts, 11):
        host.put(packages, "/root/debs")
        host.run("sh", "-c", "dpkg --install /root/debs/*.deb", timeout=180)
        keys[host.name], endpoints[host.name] = host.run("wg", "genkey").strip(), host.address
        host.address = f"172.30.0.{number}"
    for host, peer in (operator.hosts, operator.hosts[::-1]):
        config = CONFIG.format(
            address=host.address,
            mtu=MTU,
            key=keys[host.name],
            peer_key=host.run("wg", "pubkey", stdin=keys[peer.name].encode()).strip(),
            endpoint=endpoints[peer.name],
            peer=peer.address,
        )
        host.write("/etc/wireguard/wg0.conf", config, 0o600)
        host.write(f"{DROP_INS}/tun.conf", TUN)
        host.run("systemctl", "enable", "--now", UNIT)
        host.run("sync")
    operator.first.run("ping", "-c", "1", "-w", "15", operator.workers[0].address)
    return operator


def test_pods_and_a_service_work_across_hosts(operator: Operator) -> None:
    operator.build_from_file()
    checks.deploy_echo(operator)
    networks.tunnel_carries_pods(operator, MTU)


def test_cluster_returns_after_a_power_cut_also_if_the_device_appears_after_the_agent(operator: Operator) -> None:
    operator.workers[0].write(f"{DROP_INS}/late.conf", LATE)
    operator.workers[0].run("sync")
    blackout.survive(operator)
    networks.tunnel_carries_pods(operator, MTU)
    print(operator.steps.table())
