"""Test Service addresses with real processes, packets and conntrack."""

import json
import signal
import socket
import time

import pytest
from kubefort_agent.system.network.conntrack import destinations_in_use

from tests.support.netns.hosts import Lab, sh, wait_for
from tests.support.netns.services import PORT, Cluster, Node, entries, pool
from tests.support.netns.switch import inside
from tests.support.netns.traffic import traffic

pytestmark = pytest.mark.alone
slow = pytest.mark.slow


def test_200_addresses_of_both_families_fail_over_and_return(lab: Lab) -> None:
    cluster = Cluster(lab, 3, pool(100) + pool(100, ipv6=True)).start()
    one, two, _ = cluster.nodes
    sample = cluster.addresses[::33]
    assert all(map(cluster.answers, sample))
    with cluster.connect(sample[0]) as old:
        one.host.cable(False)
        cluster.wait_holder(two, absent=[one])
        old.sendall(b"?\n")
        with pytest.raises(ConnectionResetError):
            old.recv(9)
    assert all(map(cluster.answers, sample))
    wait_for(lambda: not one.held(), "the node without a link lets go")
    one.host.cable(True)
    cluster.wait_holder(one)
    assert all(map(cluster.answers, sample))
    assert [node.status()["conflicts"] for node in cluster.nodes] == [{}] * 3


@pytest.mark.parametrize(
    ("how", "ipv6", "ipv6_nodes"),
    [
        ("drain", False, False),
        pytest.param("drain", True, False, marks=slow),
        pytest.param("drain", False, True, marks=slow),
        pytest.param("restart", False, False, marks=slow),
        pytest.param("no-endpoint", True, True, marks=slow),
    ],
)
def test_planned_move_drops_no_request_or_connection(lab: Lab, how: str, ipv6: bool, ipv6_nodes: bool) -> None:
    cluster = Cluster(lab, 2, pool(1, ipv6=ipv6), ipv6_nodes=ipv6_nodes).start()
    one, two = cluster.nodes
    running = traffic(cluster.client, cluster.addresses[0])
    if how == "drain":
        cluster.configure(two, draining=[one], revision=1)
    elif how == "no-endpoint":
        one.forwards([])
    else:
        one.host.kill(signal.SIGTERM)
        assert two.held() == set(cluster.addresses)
        time.sleep(0.5)
        one.start()
    cluster.wait_holder(one if how == "restart" else two)
    time.sleep(0.5)
    old, new = (two, one) if how == "restart" else (one, two)
    assert old.status()["draining"] == cluster.addresses
    assert new.status()["forwarding"] == {cluster.addresses[0]: old.address}
    result = json.loads(running.communicate("\n", timeout=30)[0])
    assert result["errors"] == []
    assert result["after"] == [str(cluster.backend.number)] * 21
    assert new.status()["warnings"] == []


@slow
@pytest.mark.parametrize("number", [signal.SIGKILL, signal.SIGSTOP])
def test_a_dead_or_stopped_process_is_replaced_and_answers_nothing(lab: Lab, number: int) -> None:
    cluster = Cluster(lab, 3, pool(2)).start()
    one, two, _ = cluster.nodes
    one.host.kill(number)
    cluster.wait_holder(two, absent=[one])
    assert cluster.answers(cluster.addresses[0])
    assert two.mac() in cluster.client.inside("ip", "neighbour", "show", cluster.addresses[0])
    with cluster.connect(cluster.addresses[0]) as connection:
        if number == signal.SIGSTOP:
            one.host.kill(signal.SIGCONT)
        else:
            one.start()
        cluster.wait_holder(one)
        time.sleep(0.3)
        connection.sendall(b"?\n")
        assert connection.recv(9)


@slow
def test_the_third_candidate_is_told_often_once_it_is_next_in_line(lab: Lab) -> None:
    cluster = Cluster(lab, 3, pool(1)).start()
    one, two, three = cluster.nodes

    def received() -> int:
        before = three.status()["received"]
        time.sleep(2)
        return int(three.status()["received"] - before)

    assert received() < 14
    two.forwards([])
    wait_for(lambda: received() > 17, "advertisements every 100 ms")
    one.host.kill()
    cluster.wait_holder(three, absent=[one])


@slow
def test_a_split_heals_to_one_holder(lab: Lab) -> None:
    cluster = Cluster(lab, 2, pool(1)).start()
    one, two = cluster.nodes
    with lab.filtered(f'iifname "{one.host.port}" drop; oifname "{one.host.port}" drop'):
        wait_for(two.held, "the other side takes the address")
        assert one.held()
        assert cluster.answers(cluster.addresses[0])
    cluster.wait_holder(one)
    wait_for(lambda: one.mac() in cluster.client.inside("ip", "neighbour"), "the client learns the holder")


@slow
@pytest.mark.parametrize("fault", ["firewall", "key"])
def test_lost_advertisements_alone_do_not_make_two_holders(lab: Lab, fault: str) -> None:
    cluster = Cluster(lab, 2, pool(1)).start()
    one, two = cluster.nodes
    if fault == "key":
        auth = {"mode": "enforce", "keys": [{"id": 1, "secret": "00" * 32}], "send_key_id": 1}
        two.write(entries(cluster.addresses, two, one), auth=auth)
    with lab.filtered("ip protocol 112 drop" if fault == "firewall" else ""):
        assert wait_for(lambda: two.status()["conflicts"], "a conflict") == {cluster.addresses[0]: one.mac()}
        assert (one.held(), two.held()) == (set(cluster.addresses), set())
        assert one.status()["silent_peers"] == [two.address]


@slow
def test_an_address_of_another_machine_is_not_taken(lab: Lab) -> None:
    cluster = Cluster(lab, 1, [*pool(2), *pool(1, ipv6=True)])
    (node,), (free, *used) = cluster.nodes, cluster.addresses
    for address in used:
        sh("ip", "-n", cluster.backend.namespace, "address", "add", address, "dev", "eth0")
    node.start()
    wait_for(lambda: list(node.status()["conflicts"]) == used, "both conflicts")
    assert node.held() == {free}
    for address in used:
        sh("ip", "-n", cluster.backend.namespace, "address", "delete", address, "dev", "eth0")
    cluster.wait_holder(node)
    assert node.status()["conflicts"] == {}


@slow
def test_a_node_that_cannot_forward_takes_nothing_and_keeps_what_no_other_can_take(lab: Lab) -> None:
    cluster = Cluster(lab, 2, pool(1))
    one, two = cluster.nodes
    (one.host.run_dir / "forwarding.json").unlink()
    for node in cluster.nodes:
        node.start()
    cluster.wait_holder(two)
    two.forwards([])
    wait_for(lambda: two.status()["unable"], "the holder cannot forward either")
    time.sleep(1)
    assert (one.held(), one.status()["unable"], two.held()) == (set(), cluster.addresses, set(cluster.addresses))
    assert cluster.answers(cluster.addresses[0])


@slow
def test_a_holder_that_cannot_forward_gives_way_to_a_candidate_that_it_does_not_know(lab: Lab) -> None:
    """The holder is paused, so only the other node learns that the pod has moved."""
    cluster = Cluster(lab, 2, [*pool(1), *pool(1, ipv6=True)])
    one, two = cluster.nodes
    one.write(entries(cluster.addresses, one))
    one.start()
    cluster.wait_holder(one, absent=[two])
    one.forwards([])
    wait_for(lambda: one.status()["unable"], "the holder has no endpoint")
    two.write(entries(cluster.addresses, two, draining=[one], revision=1))
    two.start()
    cluster.wait_holder(two, absent=[one])
    assert one.held() == set()
    assert all(map(cluster.answers, cluster.addresses))


@slow
def test_a_late_agent_costs_one_move_and_no_connection(lab: Lab) -> None:
    cluster = Cluster(lab, 2, pool(1)).start()
    one, two = cluster.nodes
    running = traffic(cluster.client, cluster.addresses[0])

    def second_holds(*reporting: Node) -> bool:
        for node in reporting:
            node.forwards(cluster.addresses)
        return bool(two.held()) and not one.held()

    for node in cluster.nodes:
        node.write(entries(cluster.addresses, one, two, local=True), unresponsive_s=1.5)
    time.sleep(1)
    one.forwards(cluster.addresses)
    wait_for(lambda: second_holds(two), "the node whose agent reports takes the address")
    for reporting in ((one, two), (two,), ()):
        for _ in range(10):
            assert second_holds(*reporting)
            time.sleep(0.25)
    assert json.loads(running.communicate("\n", timeout=30)[0])["errors"] == []


def test_only_the_service_port_is_open_and_the_api_address_is_not_disturbed(lab: Lab) -> None:
    cluster = Cluster(lab, 2, pool(2))
    for node in cluster.nodes:
        node.host.write(preempt=True)
    cluster.start()
    lab.wait_holder(1)
    (one, two), address = cluster.nodes, cluster.addresses[0]
    with inside(one.host.namespace, lambda: socket.create_server(("", 22))), pytest.raises(ConnectionRefusedError):
        cluster.connect(address, 22)
    server, client = (
        inside(host.namespace, lambda: socket.socket(type=socket.SOCK_DGRAM))
        for host in (cluster.backend, cluster.client)
    )
    with server, client:
        server.bind(("", PORT))
        server.settimeout(5)
        client.settimeout(5)
        client.sendto(b"echo", (address, PORT))
        server.sendto(*server.recvfrom(9))
        assert client.recvfrom(9) == (b"echo", (address, PORT))
    transitions = one.host.status()["transitions"]
    cluster.addresses = pool(3)[1:]
    cluster.configure(one, two)
    one.forwards(cluster.addresses)
    cluster.wait_holder(one)
    one.host.services.unlink()
    wait_for(lambda: not one.held(), "the addresses are given up")
    wait_for(lambda: "kubefort_services" not in one.host.inside("nft", "list", "tables"), "the rules are removed")
    status = one.host.status()
    assert (status["holder"], status["transitions"], status["foreign_routers"]) == (True, transitions, [])


def test_a_failure_of_the_service_addresses_does_not_end_the_api_address(lab: Lab) -> None:
    cluster = Cluster(lab, 1, pool(1))
    (node,) = cluster.nodes
    blocker = node.host.run_dir / "services"
    blocker.touch()
    node.host.vip()
    lab.wait_holder(1)
    assert not (node.host.run_dir / "services.sock").exists()


def test_conntrack_tells_when_the_last_connection_has_ended(lab: Lab) -> None:
    cluster = Cluster(lab, 1, [*pool(2), *pool(1, ipv6=True)]).start()
    first, _, last = cluster.addresses

    def in_use(*ignored: str) -> set[str]:
        return inside(cluster.nodes[0].host.namespace, lambda: destinations_in_use(cluster.addresses, ignored))

    with cluster.connect(first), cluster.connect(last):
        assert in_use() == {first, last}
        assert in_use(cluster.client.address) == {last}
    wait_for(lambda: not in_use(), "the connections end")
