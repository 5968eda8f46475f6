"""A default cluster whose worker has a narrow uplink (tests/data/hosts/uplink-mtu-1450.txt), and then a firewall."""

import pytest

from tests.lab import Lab
from tests.lab.artifacts import CURRENT
from tests.support.cluster import checks, racks
from tests.support.cluster.operator import PYTHON, Operator

pytestmark = pytest.mark.timeout(900)

SERVER, SIZE = "198.51.100.2", 6000
UPLINK = f"""
ip netns add gateway; ip netns add server
ip link add uplink mtu 1450 up type veth peer name host mtu 1450 netns gateway
ip -n gateway link add server up type veth peer name eth0 netns server
ip address add 203.0.113.2/24 dev uplink
ip -n gateway address add 203.0.113.1/24 dev host; ip -n gateway link set host up
ip -n gateway address add 198.51.100.1/24 dev server
ip -n server address add {SERVER}/24 dev eth0; ip -n server link set eth0 up
ip -n server route add default via 198.51.100.1
ip netns exec gateway sysctl -qw net.ipv4.ip_forward=1
ip netns exec server nft 'table ip t {{ chain c {{ type filter hook input priority 0; ip protocol icmp drop; }}; }}'
ip route replace default via 203.0.113.1
"""
SERVE = f"""
import socket
listener = socket.create_server(("", 80))
while True:
    with listener.accept()[0] as connection:
        connection.sendall(bytes({SIZE}))
"""
FIREWALL = "table inet site { chain input { type filter hook input priority 0; iif != lo tcp dport 10250 drop; }; }"


@pytest.fixture(scope="module")
def operator(lab: Lab) -> Operator:
    operator = Operator.with_hosts(lab, "trixie", CURRENT, 1, 1, with_vip=False)
    operator.workers[0].run("sh", "-ec", UPLINK)
    operator.build()
    operator.workers[0].run("systemd-run", "--property=NetworkNamespacePath=/run/netns/server", PYTHON, "-c", SERVE)
    checks.deploy_echo(operator)
    return operator


def received(operator: Operator) -> int:
    """Return how many of the server's bytes the pod on w1 gets."""
    pod = checks.echo_pods(operator)["w1"][0]
    return int(operator.kubectl("exec", pod, "--", "sh", "-c", f"sleep 2 | timeout 4 nc {SERVER} 80 | wc -c"))


def test_a_pod_gets_all_bytes_from_a_server_that_ignores_icmp(operator: Operator) -> None:
    worker = operator.workers[0]
    assert received(operator) == SIZE
    worker.run(*racks.in_pod(worker), "ip", "link", "set", "eth0", "mtu", "1500")
    assert received(operator) == 0, "the lab's uplink must lose what is too large"

    worker.run("sh", "-ec", "ip link set uplink mtu 1400; ip -n gateway link set host mtu 1400")
    operator.retry("the running pod fits the narrower uplink", lambda: received(operator) == SIZE, 90)
    checks.pod_network_works(operator)
    checks.nothing_to_change(operator)


def test_doctor_names_the_rule_that_blocks_the_kubelet_port(operator: Operator) -> None:
    racks.wait_for_no_errors(operator)
    operator.workers[0].run("nft", FIREWALL)
    errors = [each for each in racks.findings(operator) if each["severity"] == "error"]
    print(errors)
    assert [(each["reason"], each["hosts"]) for each in errors] == [("KubeletUnreachable", ["w1"])]
    assert "inet site input" in errors[0]["detail"]

    operator.workers[0].run("nft", "delete", "table", "inet", "site")
    racks.wait_for_no_errors(operator)
    operator.kubectl("logs", checks.echo_pods(operator)["w1"][0])
