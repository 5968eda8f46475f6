"""A virtual IP in the hosts' second network, while VRRP runs in the first."""

import socket

import pytest

from tests.support.netns.hosts import Host, Lab, sh, wait_for
from tests.support.netns.switch import inside
from tests.support.netns.traffic import serve

pytestmark = pytest.mark.e2e

VIP = "10.98.0.100"


def holders(lab: Lab) -> list[tuple[int, str]]:
    shown = ((host, host.inside("ip", "-o", "address", "show", "to", VIP)) for host in lab.hosts)
    found = ((host.number, line.split()[1]) for host, lines in shown for line in lines.splitlines())
    return [(number, device) for number, device in found if device != "lo"]


@pytest.fixture
def hosts(lab: Lab) -> tuple[Host, Host, Host]:
    """Two routers and a client, each with eth1 on a second bridge. The first router holds the address."""
    sh("ip", "-n", lab.switch, "link", "add", "br1", "up", "type", "bridge")
    one, two, client = lab.host(), lab.host(), lab.host()
    for host in lab.hosts:
        port, space = f"second{host.number}", host.namespace
        sh("ip", "link", "add", port, "netns", lab.switch, "type", "veth", "peer", "name", "eth1", "netns", space)
        sh("ip", "-n", lab.switch, "link", "set", port, "master", "br1", "up")
        host.inside("ip", "address", "add", f"10.98.0.{host.number}/24", "dev", "eth1")
        host.inside("ip", "link", "set", "eth1", "up")
    for host, peer in ((one, two), (two, one)):
        serve(host)
        host.vip(interface="eth1", vrrp_interface="eth0", addresses=[f"{VIP}/32"], peers=[peer.address])
        wait_for(lambda: holders(lab) == [(1, "eth1")], "the first holder")
    wait_for(lambda: two.status()["received"], "an advertisement")
    return one, two, client


@pytest.mark.parametrize("device", ["eth0", "eth1"])
def test_address_moves_if_either_link_goes_down(lab: Lab, hosts: tuple[Host, Host, Host], device: str) -> None:
    hosts[0].inside("ip", "link", "set", device, "down")
    wait_for(lambda: holders(lab) == [(2, "eth1")], "the second holder")


def test_open_connection_survives_a_planned_move(lab: Lab, hosts: tuple[Host, Host, Host]) -> None:
    one, two, client = hosts
    with inside(client.namespace, lambda: socket.create_connection((VIP, 6443), 20)) as connection:
        assert one.ask("move", to=two.address)["ok"]
        wait_for(lambda: holders(lab) == [(2, "eth1")], "the second holder")
        client.inside("ip", "neighbour", "flush", "all")
        connection.sendall(b"?\n")
        assert connection.recv(9) == b"1\n"
