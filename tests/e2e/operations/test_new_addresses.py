"""Hosts get new addresses: planned, found at boot, each other's, and all at once.

The cluster has HAProxy and a host in each run mode. The tests share it and run in order.
"""

import json
from collections.abc import Iterator
from typing import Any

import pytest

from tests.lab import Host, Lab
from tests.lab.artifacts import CURRENT
from tests.support.cluster import checks, run_modes
from tests.support.cluster.background_command import BackgroundCommand
from tests.support.cluster.load import Load
from tests.support.cluster.operator import Operator

pytestmark = pytest.mark.timeout(900)

SPEC = "/var/lib/kubefort/spec.json"


@pytest.fixture(scope="module")
def operator(lab: Lab) -> Iterator[Operator]:
    operator = Operator.with_hosts(lab, "trixie", CURRENT, 3, 1)
    operator.settings["store"] = "sqlite"
    run_modes.one_in_each(operator)
    operator.settings |= {"loadBalancer": "haproxy", "components": {"haproxy": {"runMode": "systemd"}}}
    operator.build_from_file()
    yield operator
    print(operator.steps.table())


def address(operator: Operator, last: int) -> str:
    return f"{operator.first.address.rpartition('.')[0]}.{last}"


def all_followed(operator: Operator) -> None:
    def node_addresses() -> dict[str, str]:
        nodes = operator.get("nodes")["items"]
        return {node["metadata"]["name"]: node["status"]["addresses"][0]["address"] for node in nodes}

    def peer_urls() -> list[str]:
        members = json.loads(checks.etcdctl(operator, "member", "list", "-w", "json"))["members"]
        return sorted(url for each in members for url in each["peerURLs"])

    def api_servers() -> list[str]:
        return sorted(each["addresses"][0] for each in operator.get("endpointslice", "kubernetes")["endpoints"])

    def leftovers(host: Host) -> bool:
        return "kubefort-redirect" in host.run("nft", "list", "tables") or "previous" in host.read(SPEC)

    planes = sorted(host.address for host in operator.control_planes)
    operator.retry("nodes follow", lambda: node_addresses() == {h.name: h.address for h in operator.hosts}, 240)
    operator.retry("etcd follows", lambda: peer_urls() == sorted(f"https://{each}:2380" for each in planes), 60)
    operator.retry("the kubernetes Service follows", lambda: api_servers() == planes, 60)
    operator.retry("old addresses are forgotten", lambda: not any(map(leftovers, operator.hosts)), 120)
    operator.retry("kfctl status finds no error", lambda: operator.first.run("kfctl", "status"), 180)
    checks.one_holder(operator)
    operator.first.run("kubectl", "get", "--raw=/readyz")


def relocate(operator: Operator, *flags: str, absent: Host | None = None) -> None:
    """Move all hosts after a power loss that follows a write at once, and check that the write has survived."""
    lab, name = operator.lab, f"before-leaving-{operator.first.address}"
    operator.kubectl("create", "configmap", name)
    lab.cut_power()
    lab.move()
    present = [host for host in operator.hosts if host is not absent]
    lab.restore_power(*present, wait=True)
    operator.vip = address(operator, 250)
    early, *late = present[1:]
    early.run("kfctl", "address", "reconnect", operator.first.address)
    command = ("kfctl", "address", "set", "--all", f"--vip={operator.vip}", "--yes", *flags)
    with operator.steps.step("relocate"), BackgroundCommand(operator.first, *command) as running:
        running.wait_for(rf"{late[-1].name}.* to connect", 180)
        for host in late:
            host.run("kfctl", "address", "reconnect", operator.first.address)
        print(running.succeed(400))
    operator.first.run("kubectl", "get", "configmap", name)


def exchange(operator: Operator, *ring: Host) -> None:
    """Cut the power of all hosts, and give each host of `ring` the address of the one before it."""
    lab = operator.lab
    addresses = [host.address for host in ring]
    operator.kubectl("create", "configmap", f"before-exchange-{'-'.join(host.name for host in ring)}")
    lab.cut_power()
    lab.set_address(ring[0], address(operator, 99))  # frees the first address
    for host, new_address in zip(ring[1:], addresses, strict=False):
        lab.set_address(host, new_address)
    lab.set_address(ring[0], addresses[-1])
    lab.restore_power(wait=True)


def follow_doctor(operator: Operator, asked: Host, *expected: str) -> None:
    """Wait until `kfctl doctor` on `asked` prints `kfctl address set` with these arguments, and run that once."""
    fixes: list[Any] = []

    def prints_the_command() -> bool:
        findings = json.loads(asked.run("sh", "-c", "kfctl doctor -o json 2>/dev/null || true"))
        fixes[:] = [finding["fixes"][0] for finding in findings if finding["reason"] == "AddressLost"]
        print([finding["reason"] for finding in findings], fixes)
        return bool(fixes) and fixes[0]["arguments"] == ["kfctl", "address", "set", *expected]

    operator.retry("doctor prints the command", prints_the_command, 180)
    host = next((host for host in operator.hosts if host.name == fixes[0].get("host")), asked)
    with operator.steps.step("address set"), BackgroundCommand(host, *fixes[0]["arguments"], "--yes") as running:
        print(running.succeed(420))
    all_followed(operator)
    assert "before-exchange" in operator.first.run("kubectl", "get", "configmaps")
    for member in json.loads(checks.etcdctl(operator, "member", "list", "-w", "json"))["members"]:
        (own_address,) = (host.address for host in operator.control_planes if host.name == member["name"])
        assert member["peerURLs"] == [f"https://{own_address}:2380"]


def test_all_hosts_move_to_another_network(operator: Operator) -> None:
    relocate(operator)
    all_followed(operator)
    assert "before" not in operator.first.run("ls", "/var/lib/etcd")
    assert "nothing to change" in operator.kfctl("address", "set", "--all", f"--vip={operator.vip}", "--yes")


def test_planned_change_of_the_coordinators_host_fails_no_request(operator: Operator) -> None:
    host, new = operator.first, address(operator, 41)
    assert host.run_coded("kfctl", "address", "set", f"{host.name}={new}", check=False)[0] != 0
    with Load(operator, port=8443, name="set-address") as load:
        host.run("sysctl", "net.ipv4.conf.eth0.promote_secondaries=1")
        host.run("ip", "address", "add", f"{new}/24", "dev", "eth0")
        host.run(*f"ip route change {address(operator, 0)}/24 dev eth0 proto kernel scope link src {new}".split())
        with operator.steps.step("set-address"):
            operator.kfctl("address", "set", f"{host.name}={new}")
        host.run("ip", "address", "del", f"{host.address}/24", "dev", "eth0")
        host.address = new
        all_followed(operator)
        load.settle()
        assert (load.failed, load.lost()) == ([], []), load.reasons()


def test_coordinators_host_and_a_worker_boot_with_other_addresses(operator: Operator, lab: Lab) -> None:
    hosts = (operator.first, *operator.workers)
    lab.cut_power(*hosts)
    for number, host in enumerate(hosts):
        lab.set_address(host, address(operator, 51 + number))
    with operator.steps.step("follow at boot"):
        lab.restore_power(*hosts, wait=True)
        all_followed(operator)


def test_only_coordinators_host_exchanges_addresses_with_a_worker(operator: Operator) -> None:
    hosts = (operator.first, *operator.workers)
    exchange(operator, *hosts)
    follow_doctor(operator, operator.first, *(f"{host.name}={host.address}" for host in hosts))


def test_two_of_three_coordinators_exchange_addresses_so_that_none_leads(operator: Operator) -> None:
    operator.change({"store": "etcd"})
    first, second, _ = operator.control_planes
    exchange(operator, first, second)
    follow_doctor(operator, first, "--all")
    operator.retry("three coordinators", lambda: "leader" in operator.first.run("kfctl", "status"), 180)


def test_three_coordinators_exchange_addresses_in_a_ring(operator: Operator) -> None:
    exchange(operator, *operator.control_planes)
    follow_doctor(operator, operator.control_planes[1], "--all")
    operator.retry("three coordinators", lambda: "leader" in operator.first.run("kfctl", "status"), 180)


def test_three_coordinators_move_and_one_host_arrives_later(operator: Operator, lab: Lab) -> None:
    late = operator.control_planes[2]
    relocate(operator, f"--skip={late.name}", absent=late)
    with operator.steps.step("the last host arrives"):
        lab.restore_power(late, wait=True)
        late.run("kfctl", "address", "reconnect", operator.first.address)
        all_followed(operator)
    operator.retry("three coordinators", lambda: "leader" in operator.first.run("kfctl", "status"), 180)
    checks.deploy_echo(operator)
    checks.pod_network_works(operator)
