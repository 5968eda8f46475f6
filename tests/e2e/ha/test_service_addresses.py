"""Services of type LoadBalancer on one control-plane host and two workers. The tests run in order.

The workers hold the addresses. The pod behind most Services is on the control-plane host, where no fault reaches it.
"""

import json
import socket
import time
from collections.abc import Iterator

import pytest

from tests.lab import Host, Lab, bundle, each
from tests.lab.artifacts import CURRENT
from tests.support.cluster import checks, leftovers, services
from tests.support.cluster.background_command import BackgroundCommand
from tests.support.cluster.operator import BUNDLE, Operator
from tests.support.cluster.services import NAME, service

pytestmark = pytest.mark.timeout(900)

POOL = 4
DNS_QUERY = b"\x12\x34\1\0\0\1\0\0\0\0\0\0\x0akubernetes\7default\3svc\7cluster\5local\0\0\1\0\1"


def snapshot(host: Host) -> leftovers.Snapshot:
    commands = {
        "address": "ip -o -4 address | awk '{print $2, $4}'",
        "own table": "nft list tables | grep -i kubefort || true",
        "vip process": "pgrep -fa 'kubefort.[v]ip' || true",
    }
    more = {kind: frozenset(host.run("sh", "-c", command).splitlines()) for kind, command in commands.items()}
    return {**leftovers.snapshot(host), **more}


@pytest.fixture(scope="module")
def installed(lab: Lab) -> Operator:
    operator = Operator.with_hosts(lab, "trixie", CURRENT, 1, 2, with_vip=False)
    services.configure(operator, POOL)
    operator.install()
    return operator


@pytest.fixture(scope="module")
def before_join(installed: Operator) -> dict[str, leftovers.Snapshot]:
    return {host.name: snapshot(host) for host in installed.workers}


@pytest.fixture(scope="module")
def operator(installed: Operator, before_join: object) -> Operator:
    installed.first.put(bundle.ensure(CURRENT), BUNDLE)
    installed.bootstrap(f"--bundle={BUNDLE}")
    ports = [
        {"name": "http", "port": services.HTTP_PORT, "targetPort": 8080},
        {"name": "echo", "port": services.ECHO_PORT, "targetPort": 8007},
    ]
    services.apply(installed, services.deployment(node=installed.first.name), service(ports=ports))
    return installed


@pytest.fixture(autouse=True)
def _show_state(operator: Operator) -> Iterator[None]:
    yield
    print(operator.first.run("kfctl", "vip", "status", check=False))


def warnings(operator: Operator, name: str) -> set[str]:
    """Return the reasons of the warning events of a Service."""
    selector = f"--field-selector=involvedObject.kind=Service,involvedObject.name={name},type=Warning"
    return {event["reason"] for event in operator.get("events", selector)["items"]}


def findings(operator: Operator, name: str) -> list[str]:
    """Return the reasons of the findings of `kfctl doctor` that name a Service."""
    output = operator.first.run("sh", "-c", "kfctl doctor --output=json || true")
    return [finding["reason"] for finding in json.loads(output) if f"default/{name}" in json.dumps(finding)]


def reported_holders(operator: Operator) -> dict[str, list[str]]:
    status = json.loads(operator.first.run("kfctl", "vip", "status", "--output=json"))
    return {entry["address"]: entry["holders"] for entry in status["services"]}


def test_a_service_gets_an_address_from_the_pool(operator: Operator) -> None:
    address = services.address_of(operator)
    assert address in {services.pool_address(operator, index) for index in range(POOL)}
    assert services.holder(operator, address) in {host.name for host in operator.workers}


def test_a_requested_address_goes_to_the_first_service_that_asks(operator: Operator) -> None:
    free = {services.pool_address(operator, index) for index in range(POOL)} - {services.address_of(operator)}
    wanted = max(free)
    services.apply(operator, service("requested", loadBalancerIP=wanted))
    assert services.address_of(operator, "requested") == wanted
    services.wait_for_page(operator, wanted)
    services.apply(operator, service("second", loadBalancerIP=wanted))
    operator.retry("an event on the second Service", lambda: "AddressInUse" in warnings(operator, "second"), 30)
    operator.retry("a finding of kfctl doctor", lambda: "AddressInUse" in findings(operator, "second"), 30)
    assert "second" not in services.assigned(operator)
    operator.kubectl("delete", "service", "second")


def test_services_with_different_ports_share_a_requested_address(operator: Operator) -> None:
    address = services.address_of(operator, "requested")
    services.apply(operator, service("sharing", loadBalancerIP=address, ports=[{"port": 81, "targetPort": 8080}]))
    assert services.address_of(operator, "sharing") == address
    services.wait_for_page(operator, address, port=81)
    operator.kubectl("delete", "service", "sharing")
    services.wait_for_page(operator, address)


def test_a_service_of_another_class_is_left_alone(operator: Operator) -> None:
    services.apply(operator, service("foreign", loadBalancerClass="example.com/other"))
    services.apply(operator, service("classy", loadBalancerClass="kubefort.io/vrrp"))
    services.wait_for_page(operator, services.address_of(operator, "classy"))
    assert "foreign" not in services.assigned(operator)
    assert warnings(operator, "foreign") == set()


def test_udp_reaches_the_cluster_dns(operator: Operator) -> None:
    dns = service("dns", selector={"k8s-app": "kube-dns"}, ports=[{"port": 53, "protocol": "UDP"}])
    dns["metadata"]["namespace"] = "kube-system"
    services.apply(operator, dns)
    address = services.address_of(operator, "dns")
    expected = socket.inet_aton(operator.get("service", "kubernetes")["spec"]["clusterIP"])

    def resolves() -> bool:
        with socket.socket(type=socket.SOCK_DGRAM) as client:
            client.settimeout(1)
            client.connect((address, 53))
            try:
                client.send(DNS_QUERY)
                return client.recv(512).endswith(expected)
            except OSError:
                return False

    operator.retry(f"{address} answers a DNS query", resolves, 60)


def test_vip_status_shows_that_the_addresses_are_spread(operator: Operator) -> None:
    addresses = services.assigned(operator).values()

    def agrees() -> bool:
        actual = services.holders(operator, addresses)
        spread = sorted(actual.values()) == ["w1", "w1", "w2", "w2"]
        return spread and reported_holders(operator) == {address: [name] for address, name in actual.items()}

    operator.retry("each worker holds two addresses, as kfctl vip status shows", agrees, 30)


def test_an_exhausted_pool_is_reported_until_an_address_is_free(operator: Operator) -> None:
    freed = services.address_of(operator, "classy")
    services.apply(operator, service("late"))
    operator.retry("an event on the Service", lambda: "AddressPoolExhausted" in warnings(operator, "late"), 30)
    operator.retry("a finding of kfctl doctor", lambda: "AddressPoolExhausted" in findings(operator, "late"), 30)
    assert "late" not in services.assigned(operator)
    operator.kubectl("delete", "service", "classy")
    assert services.address_of(operator, "late") == freed
    services.wait_for_page(operator, freed)
    operator.retry("the finding is gone", lambda: not findings(operator, "late"), 30)
    operator.kubectl("delete", "service", "late")


def test_the_local_policy_follows_the_pod_and_keeps_the_client_address(operator: Operator) -> None:
    services.apply(operator, service("local", selector={"app": "local"}, externalTrafficPolicy="Local"))
    address, client = services.address_of(operator, "local"), f"{operator.first.address.rpartition('.')[0]}.1"
    for host in operator.workers:
        services.apply(operator, services.deployment("local", node=host.name))
        operator.retry(f"{host.name} holds {address}", lambda h=host: services.holder(operator, address) == h.name, 60)
        assert services.fetch(address, "/cgi-bin/client") == client
    assert services.fetch(services.address_of(operator), "/cgi-bin/client") != client
    operator.retry("the old pod is gone", lambda: len(operator.get("pods", "--selector=app=local")["items"]) == 1, 60)
    # The only pod fails its readiness probe. No node is better, so the address stays.
    operator.kubectl("exec", "deployment/local", "--", "rm", "/tmp/www/index.html")
    operator.retry("a finding of kfctl doctor", lambda: "NoEligibleNode" in findings(operator, "local"), 60)
    assert reported_holders(operator)[address] == [operator.workers[-1].name]
    operator.kubectl("delete", "deployment/local", "service/local")


def test_a_drain_moves_the_address_and_breaks_no_connection(operator: Operator) -> None:
    address = services.address_of(operator)
    previous = services.holder(operator, address)
    with socket.create_connection((address, services.ECHO_PORT), 5) as old, services.Visitors(address) as visitors:
        assert services.echoes(old)
        with BackgroundCommand(operator.first, "kfctl", "node", "drain", previous, "--yes") as drain:
            moved = 0
            while moved < 50:  # at least ten seconds after the move
                assert services.echoes(old), drain.output
                moved += services.holders(operator, [address])[address] != previous
                assert moved or drain.running, f"the address is still on {previous}:\n{drain.output}"
                time.sleep(0.2)
            old.close()
            print(drain.succeed(180))
    print(visitors.summary())
    assert services.holder(operator, address) != previous
    operator.kfctl("node", "uncordon", previous)
    assert visitors.failed == []


def test_services_keep_their_addresses_across_restarts(operator: Operator) -> None:
    before = services.assigned(operator)
    operator.first.run("systemctl", "restart", "kubefort-coordinator")
    each(lambda host: host.run("systemctl", "restart", "kubefort-agent", "kubefort-vip"), operator.workers)
    services.apply(operator, service("after"))
    new = services.address_of(operator, "after")  # the allocator works again
    assert new not in before.values()
    assert services.assigned(operator) == {**before, "after": new}
    for address in (before[NAME], before["requested"], new):
        services.wait_for_page(operator, address)


def test_an_address_fails_over_without_the_coordinator_and_the_api(operator: Operator) -> None:
    address = services.address_of(operator)
    time.sleep(10)  # a restarted node takes its addresses back after five seconds
    victim = operator.lab.host(services.holder(operator, address))
    units = ("kubefort-coordinator", "kubefort-agent", "kubelet")
    operator.first.run("systemctl", "stop", *units)
    operator.first.run("pkill", "-STOP", "-x", "kube-apiserver")
    try:
        with services.Visitors(address, 20, timeout=0.5) as visitors:
            time.sleep(1)
            victim.cut_power()
            time.sleep(3)
        print(visitors.summary())
        assert services.holder(operator, address) != victim.name
        assert 0 < len(visitors.failed) < 40, "two seconds allow for a busy machine; make bench-failover measures it"
    finally:
        victim.start()
        operator.first.run("pkill", "-CONT", "-x", "kube-apiserver")
        operator.first.run("systemctl", "start", *units)
    victim.wait_boot()
    checks.healthy(operator)


def test_a_reset_hands_over_and_leaves_nothing(operator: Operator, before_join: dict[str, leftovers.Snapshot]) -> None:
    address = services.address_of(operator)
    host = operator.lab.host(services.holder(operator, address))
    operator.kfctl("node", "remove", host.name, "--no-drain", "--yes", timeout=300)
    assert services.holder(operator, address) != host.name
    left = leftovers.differences(before_join[host.name], snapshot(host))
    assert not left, "\n".join(left)
