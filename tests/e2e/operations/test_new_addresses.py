"""Hosts get new addresses: planned, found at boot, and all at once.

The cluster has HAProxy and a host in each run mode. The tests share it and run in order.
"""

from __future__ import annotations

import json
from collections.abc import Iterator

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
    command = ("kfctl", "address", "relocate", f"--vip={operator.vip}", "--yes", *flags)
    with operator.steps.step("relocate"), BackgroundCommand(operator.first, *command) as running:
        running.wait_for(rf"{late[-1].name}.* to connect", 180)
        for host in late:
            host.run("kfctl", "address", "reconnect", operator.first.address)
        print(running.succeed(400))
    operator.first.run("kubectl", "get", "configmap", name)


def test_all_hosts_move_to_another_network(operator: Operator) -> None:
    relocate(operator)
    all_followed(operator)
    assert "before" not in operator.first.run("ls", "/var/lib/etcd")
    assert "nothing to change" in operator.kfctl("address", "relocate", f"--vip={operator.vip}", "--yes")


def test_planned_change_of_the_coordinators_host_fails_no_request(operator: Operator) -> None:
    host, new = operator.first, address(operator, 41)
    assert host.run_coded("kfctl", "address", "set", host.name, new, check=False)[0] != 0
    with Load(operator, port=8443, name="set-address") as load:
        host.run("sysctl", "net.ipv4.conf.eth0.promote_secondaries=1")
        host.run("ip", "address", "add", f"{new}/24", "dev", "eth0")
        host.run(*f"ip route change {address(operator, 0)}/24 dev eth0 proto kernel scope link src {new}".split())
        with operator.steps.step("set-address"):
            operator.kfctl("address", "set", host.name, new)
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


def test_three_coordinators_move_and_one_host_arrives_later(operator: Operator, lab: Lab) -> None:
    operator.change({"store": "etcd"})
    late = operator.control_planes[2]
    relocate(operator, f"--skip={late.name}", absent=late)
    with operator.steps.step("the last host arrives"):
        lab.restore_power(late, wait=True)
        late.run("kfctl", "address", "reconnect", operator.first.address)
        all_followed(operator)
    operator.retry("three coordinators", lambda: "leader" in operator.first.run("kfctl", "status"), 180)
    checks.deploy_echo(operator)
    checks.pod_network_works(operator)
