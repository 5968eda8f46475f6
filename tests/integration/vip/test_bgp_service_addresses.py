"""Test the Service addresses of BGP pools with real kubefort-vip, BIRD and FRR. DNAT rules stand in for kube-proxy."""

import asyncio
import functools
import json
import signal
import socket
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
from kubefort.model.network.bgp import ANNOUNCE_TABLE, Bgp, Preference
from kubefort.model.network.vip_services import SOCKET_PATH
from kubefort_agent.features.service_addresses.withdrawal import WithdrawServiceAddresses
from kubefort_agent.system import Host
from kubefort_agent.vip.client import leave_services
from kubefort_agent.vip.rerouted import GRACE_S

from tests.support.bgp.fabric import Fabric
from tests.support.netns.hosts import wait_for
from tests.support.netns.services import PORT, Node
from tests.support.netns.switch import inside
from tests.support.netns.traffic import serve, traffic

pytestmark = pytest.mark.alone
slow = pytest.mark.slow
FOUR, SIX = "10.99.0.40", "fd99::1:1"
PREFIXES = {FOUR: f"{FOUR}/32", SIX: f"{SIX}/128"}
NORMAL, REDUCED, LEAVING = Preference


class Rack:
    """A router, two nodes that announce both addresses, a backend and a client."""

    def __init__(self, fabric: Fabric) -> None:
        self.router = router = fabric.router(bfd=False)
        self.hosts = [fabric.host(router), fabric.host(router)]
        self.backend, self.client = fabric.host(router), fabric.host(router)
        # Like a client beyond the router, this one must not be redirected to one node.
        self.client.inside(
            "sysctl", "-qw", "net.ipv4.conf.eth0.accept_redirects=0", "net.ipv4.conf.all.accept_redirects=0"
        )
        self.client.inside("sysctl", "-qw", "net.ipv6.conf.eth0.accept_redirects=0")
        self.nodes = [Node(host, self.backend) for host in self.hosts]
        serve(self.backend)
        for host, node in zip(self.hosts, self.nodes, strict=True):
            host.bird(Bgp(65010, (router.peer(), router.peer(ipv6=True))))
            configure(node)
            node.forwards(PREFIXES)
            node.start()
        self.wait(0, 1)

    def wait(self, *numbers: int) -> None:
        for prefix in PREFIXES.values():
            self.router.wait_next_hops(prefix, *(self.hosts[each] for each in numbers))

    def ask(self, address: str, port: int = PORT) -> int:
        """Return the number of the host that answers."""
        with inside(self.client.namespace, lambda: socket.create_connection((address, port), 5)) as connection:
            connection.sendall(b"?\n")
            return int(connection.recv(9))


def configure(node: Node, unresponsive_s: float = 10.0, **fields: Any) -> None:
    node.write((), announced=[{"address": each, **fields} for each in PREFIXES], unresponsive_s=unresponsive_s)


def metrics(node: Node) -> set[int]:
    routes = json.loads(node.host.inside("ip", "-j", "-N", "route", "show", "table", "all"))
    return {each["metric"] for each in routes if each.get("table") == str(ANNOUNCE_TABLE)}


def wait_metrics(node: Node, *wanted: Preference) -> None:
    wait_for(lambda: metrics(node) == {*wanted}, f"the preferences {wanted}")


def has_rules(node: Node) -> bool:
    return "kubefort_services" in node.host.inside("nft", "list", "tables")


@pytest.fixture
def rack() -> Iterator[Rack]:
    with Fabric() as fabric:
        yield Rack(fabric)


def test_nodes_announce_what_they_can_forward_and_refuse_other_ports(rack: Rack) -> None:
    one, two = rack.nodes
    for host in rack.hosts:
        serve(host)
    for address in PREFIXES:
        assert {rack.ask(address) for _ in range(20)} == {rack.backend.number}
        with pytest.raises(ConnectionRefusedError):  # a packet that returned to the router would get no answer
            rack.ask(address, 22)
    one.forwards(())
    wait_metrics(one, LEAVING)
    rack.wait(1)
    wait_metrics(one)
    assert (one.held(), {*one.status()["unable"]}, two.held()) == (set(), {*PREFIXES}, {*PREFIXES})

    # The host's own server has the same port. It is not exposed, also if the address is local, as with IPVS.
    two.host.inside("nft", "delete table ip proxy; delete table ip6 proxy")
    for address, prefix in PREFIXES.items():
        for _ in range(2):
            with pytest.raises(ConnectionRefusedError):
                rack.ask(address)
            rack.hosts[1].ip(f"address replace {prefix} dev lo")
        # With IPVS, that address is also the source of the host's own connections to the Service.
        backend = rack.backend.address6 if ":" in address else rack.backend.address
        inside(
            two.host.namespace, functools.partial(socket.create_connection, (backend, PORT), 5, (address, 0))
        ).close()
    assert two.status()["warnings"] == []


def test_a_request_finishes_although_the_router_chooses_another_node(rack: Rack) -> None:
    def announce_from(chosen: int) -> None:
        for number, node in enumerate(rack.nodes):
            peers = [rack.hosts[1 - number].address] if chosen else []  # at first, a node is the only announcer
            entry = {"address": FOUR, "leaving": number != chosen, "peers": peers}
            node.write((), announced=[entry])
        rule = "dup to" if chosen else "@begun"
        wait_for(lambda: all(rule in host.inside("nft", "list", "ruleset") for host in rack.hosts), "the rules")
        rack.router.wait_next_hops(PREFIXES[FOUR], rack.hosts[chosen])

    def ask() -> int:
        connection.sendall(b"?\n")
        return int(connection.recv(9))

    announce_from(0)
    with inside(rack.client.namespace, lambda: socket.create_connection((FOUR, PORT), 5)) as connection:
        assert ask() == rack.backend.number
        announce_from(1)
        assert ask() == rack.backend.number
        time.sleep(GRACE_S + 0.2)
        with pytest.raises(ConnectionResetError):
            ask()
    assert [node.status()["warnings"] for node in rack.nodes] == [[], []]


@slow
def test_restart_and_crash_keep_the_routes_and_connections(rack: Rack) -> None:
    running = traffic(rack.client, FOUR)
    for node, number in zip(rack.nodes, (signal.SIGINT, signal.SIGKILL), strict=True):
        host = node.host
        host.kill(number)
        assert host.process is not None
        host.process.wait(20)
        paths = ("--config", str(host.config), "--services", str(host.services), "--run-dir", str(host.run_dir))
        host.inside(*host.command, "cleanup", *paths)
        assert (metrics(node), has_rules(node)) == ({NORMAL}, True)
        node.start()
        assert node.held() == {*PREFIXES}
    assert json.loads(running.communicate("\n", timeout=30)[0])["errors"] == []
    assert [node.host.logs().count("announcing Service addresses") for node in rack.nodes] == [1, 1]


@slow
def test_the_agent_makes_a_node_the_last_resort_for_a_time(rack: Rack) -> None:
    one = rack.nodes[0]
    assert asyncio.run(leave_services(one.host.run_dir / SOCKET_PATH.name, 3.0))
    rack.wait(1)
    wait_metrics(one, LEAVING)
    rack.wait(0, 1)


@slow
def test_withdrawal_is_graceful(rack: Rack) -> None:
    one, two = rack.nodes
    configure(one, leaving=True)
    rack.wait(1)
    assert (len(rack.router.paths(PREFIXES[FOUR])), {*one.status()["draining"]}) == (2, {*PREFIXES})
    two.host.kill(signal.SIGTERM)  # as for a reboot
    assert (metrics(two), has_rules(two)) == (set(), False)
    rack.wait(0)  # a leaving node is the last resort
    assert rack.ask(FOUR) == rack.ask(SIX) == rack.backend.number

    (two.host.run_dir / "forwarding.json").unlink()  # a reboot empties /run
    two.start()
    assert ({*two.status()["unable"]}, metrics(two)) == ({*PREFIXES}, set())
    two.forwards(PREFIXES)
    rack.wait(1)
    two.host.services.unlink()
    wait_metrics(two, LEAVING)
    wait_metrics(two)
    wait_for(lambda: not has_rules(two), "the rules are removed")


@slow
def test_without_the_agent_only_local_services_are_less_preferred(rack: Rack) -> None:
    one, two = rack.nodes
    configure(one, 1.0, local=True)
    configure(two, 1.0)
    wait_for(lambda: metrics(one) == {REDUCED}, "the answer of the agent is outdated", 40)
    rack.wait(1)
    two.host.inside("ip", "route", "flush", "table", str(ANNOUNCE_TABLE))
    wait_for(lambda: FOUR in two.host.inside("ip", "route", "show", "table", "all"), "the route is repaired")


@slow
def test_flushed_rules_come_back(rack: Rack) -> None:
    one = rack.nodes[0]
    one.host.inside("nft", "flush", "ruleset")
    wait_for(lambda: has_rules(one), "the rules are back", 90)


@slow
def test_reset_removes_what_a_killed_process_left(rack: Rack, tmp_path: Path) -> None:
    one = rack.nodes[0]
    one.host.kill()
    inside(one.host.namespace, lambda: asyncio.run(WithdrawServiceAddresses().run(Host(tmp_path))))
    assert (metrics(one), has_rules(one)) == (set(), False)
    rack.wait(1)
