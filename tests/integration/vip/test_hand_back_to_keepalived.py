"""Hosts switch from kubefort-vip to the real keepalived, with the configuration that a hand-back writes."""

import asyncio
import itertools
import signal
import time
from types import SimpleNamespace

import pytest
from kubefort.model.hosts.spec import Node, NodeSpec
from kubefort.model.settings.cluster import Cluster, VirtualIP
from kubefort_agent.features.hand_back import keepalived as hand_back
from kubefort_agent.features.virtual_ip.resources import VipInterfaces

from tests.support.netns.address_monitor import dual_holder_seconds, no_holder_seconds, start_monitor
from tests.support.netns.hosts import VIP, VIP6, wait_for

pytestmark = pytest.mark.e2e

UNSIGNED = {"mode": "receive-only", "keys": [{"id": 1, "secret": "ab" * 32}]}


def switch(host, binary, nodes, vip):
    node = nodes[host.number - 1]
    spec = NodeSpec(1, Cluster("v1.36.2", vip=vip), node, "node", peers=tuple(peer for peer in nodes if peer != node))
    config = host.directory / f"keepalived{host.number}.conf"
    config.write_text(hand_back.configuration(spec, vip, VipInterfaces("eth0")))
    host.inside(binary, "--config-test", f"--use-file={config}")
    agent_host = SimpleNamespace(path=lambda socket: host.run_dir / socket.name)
    if asyncio.run(hand_back.ReleasedVip().diff(agent_host)):
        asyncio.run(hand_back.ReleasedVip().apply(agent_host))
        assert not asyncio.run(hand_back.ReleasedVip().diff(agent_host))
    host.kill(signal.SIGTERM)
    pids = (f"--pid={config}.pid", f"--vrrp_pid={config}.vrrp.pid")
    host.spawn(binary, "--dont-fork", "--log-console", "--vrrp", f"--use-file={config}", *pids)
    wait_for(lambda: "Entering BACKUP STATE" in host.logs(), f"keepalived on host {host.number} is a backup")


@pytest.mark.parametrize(("address", "transport"), [(VIP, "unicast"), (VIP, "multicast"), (VIP6, "unicast")])
def test_the_address_moves_once_and_never_has_two_holders(lab, keepalived, monkeypatch, address, transport):
    monkeypatch.setattr(hand_back, "health_check", lambda spec: ("/usr/bin/true",))
    hosts = [lab.host() for _ in range(3)]
    is_ipv6 = address == VIP6
    nodes = [Node(f"cp{host.number}", host.address6 if is_ipv6 else host.address, "control-plane") for host in hosts]
    for host, node in zip(hosts, nodes, strict=True):
        peers = [peer.address for peer in nodes if peer != node] if transport == "unicast" else []
        host.vip(source=node.address, peers=peers, addresses=[f"{address}/{128 if is_ipv6 else 32}"], auth=UNSIGNED)
        lab.wait_holder(1, address=address)
    monitors = [start_monitor(host) for host in hosts]
    monitors[0].mark_held()
    began = time.time()
    try:
        vip = VirtualIP(address, transport=transport)
        for host in hosts[1:]:
            switch(host, keepalived, nodes, vip)
        time.sleep(4.5)  # a keepalived that did not hear kubefort-vip would have taken the address by now
        assert lab.holders(address) == [1]
        switch(hosts[0], keepalived, nodes, vip)
        lab.wait_holder(2, address=address)
        time.sleep(4.5)  # the same for the last keepalived, whose priority is the highest
        assert lab.holders(address) == [2]
        if not is_ipv6:  # the monitors read only IPv4
            assert [dual_holder_seconds(*pair, began) for pair in itertools.combinations(monitors, 2)] == [0, 0, 0]
            assert no_holder_seconds(monitors, began) < 2
    finally:
        for monitor in monitors:
            monitor.close()
