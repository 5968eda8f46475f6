"""The life of a cluster, from one host to a new data center. The tests share the cluster and run in order.

A Secret and a Deployment behind a Service address are checked after each step. From three hosts on, planned steps run
under load, and must not fail a request to a valid endpoint.
"""

import base64
import contextlib
import json
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
import yaml

from tests.lab import Lab, bundle
from tests.lab.artifacts import CURRENT, PREVIOUS_MINOR
from tests.support.cluster import checks, endpoints, restores, services
from tests.support.cluster.background_command import BackgroundCommand
from tests.support.cluster.load import Load
from tests.support.cluster.operator import CLUSTER_FILE, Operator

pytestmark = pytest.mark.timeout(1500)

WORD = "kept since the first day"


@pytest.fixture(scope="module")
def operator(lab: Lab) -> Iterator[Operator]:
    operator = Operator.with_hosts(lab, "trixie", PREVIOUS_MINOR, 1, 0, with_vip=False)
    yield operator
    print(operator.steps.table())


def address(operator: Operator, last: int) -> str:
    return f"{operator.first.address.rpartition('.')[0]}.{last}"


def edited(operator: Operator, **settings: Any) -> tuple[str, ...]:
    """Change settings in the output of `kfctl config view`, and return the arguments of kfctl that apply them."""
    operator.first.write(CLUSTER_FILE, yaml.safe_dump(yaml.safe_load(checks.view_changes_nothing(operator)) | settings))
    return ("apply", "-f", CLUSTER_FILE, "--yes")


@contextlib.contextmanager
def no_failed_request(operator: Operator, name: str) -> Iterator[None]:
    with Load(operator, name=name) as load:
        with operator.steps.step(f"{name} under load"):
            yield
        load.settle()
        print(f"{name}: {load.summary()}")
        assert (load.failed, load.missed(), load.lost()) == ([], 0, []), load.reasons()
        assert load.done > 0


def all_is_there(operator: Operator) -> None:
    """Check the Secret with plain `kubectl`, the Deployment through its Service address, and the cluster's health."""
    word = operator.first.run("kubectl", "get", "secret", "first", "-o", "jsonpath={.data.word}")
    assert base64.b64decode(word).decode() == WORD
    checks.healthy(operator)
    operator.kubectl("rollout", "status", f"deployment/{services.NAME}", "--timeout=120s", timeout=150)
    services.wait_for_page(operator, services.pool_address(operator, 0))
    operator.retry("kfctl status finds no error", lambda: operator.first.run("kfctl", "status"), 120)

    found = {
        node["metadata"]["name"]: each["address"]
        for node in operator.get("nodes")["items"]
        for each in node["status"]["addresses"]
        if each["type"] == "InternalIP"
    }
    assert found == {host.name: host.address for host in operator.hosts}
    members = json.loads(checks.etcdctl(operator, "member", "list", "-w", "json"))["members"]
    assert {each["name"]: each["peerURLs"] for each in members} == {
        host.name: [f"https://{host.address}:2380"] for host in operator.hosts
    }
    server = operator.first.run("kubectl", "config", "view", "--minify", "-o", "jsonpath={.clusters[0].cluster.server}")
    assert server == f"https://{operator.vip or operator.first.address}:6443"


def test_one_host_runs_a_pod_behind_a_service_address(operator: Operator) -> None:
    services.configure(operator, 1)
    operator.install()
    operator.init("--control-plane-workloads")
    operator.kubectl("create", "secret", "generic", "first", f"--from-literal=word={WORD}")
    services.apply(operator, services.deployment(tolerant=False), services.service())
    all_is_there(operator)


def test_it_gains_a_virtual_ip_and_two_hosts(operator: Operator, lab: Lab) -> None:
    with operator.steps.step("add a virtual IP"):
        operator.kfctl(*edited(operator, vip={"address": address(operator, 250)}))
    operator.vip = address(operator, 250)
    all_is_there(operator)
    for host in lab.create_all({"cp2": operator.suite, "cp3": operator.suite}):
        operator.control_planes.append(host)
        operator.install_on(host)
        operator.join(host)
    operator.wait_for_coordinators()
    all_is_there(operator)


def test_apply_upgrades_it(operator: Operator) -> None:
    operator.add_bundle(bundle.ensure(CURRENT))
    with no_failed_request(operator, "upgrade"):
        operator.kfctl(*edited(operator, kubernetesVersion=CURRENT), "--yes", timeout=1000)
    operator.version = CURRENT
    assert checks.kubelets(operator) == {CURRENT}
    all_is_there(operator)


def test_the_virtual_ip_changes(operator: Operator) -> None:
    old, new = operator.vip, address(operator, 251)
    with operator.steps.step("change the virtual IP under load"):
        endpoints.change_under_load(operator, new, ("kfctl", *edited(operator, vip={"address": new})))
    assert checks.vip_holders(operator, old) == []
    all_is_there(operator)


def test_the_address_of_a_host_changes(operator: Operator) -> None:
    host, new = operator.control_planes[1], address(operator, 42)
    with no_failed_request(operator, "new-address"):
        host.run("sysctl", "net.ipv4.conf.eth0.promote_secondaries=1")
        host.run("ip", "address", "add", f"{new}/24", "dev", "eth0")
        host.run(*f"ip route change {address(operator, 0)}/24 dev eth0 proto kernel scope link src {new}".split())
        operator.kfctl("address", "set", f"{host.name}={new}")
        host.run("ip", "address", "del", f"{host.address}/24", "dev", "eth0")
        host.address = new
    all_is_there(operator)


def test_all_hosts_move_to_another_subnet_while_they_are_off(operator: Operator, lab: Lab) -> None:
    operator.kubectl("create", "configmap", "last-write")
    lab.cut_power()
    lab.move()
    lab.restore_power(wait=True)
    operator.vip = address(operator, 250)
    services.configure(operator, 1)
    flags = (f"--vip={operator.vip}", f"--service-addresses={operator.service_addresses}", "--yes")
    with (
        operator.steps.step("relocate"),
        BackgroundCommand(operator.first, "kfctl", "address", "set", "--all", *flags) as relocate,
    ):
        for host in operator.hosts[1:]:
            host.run("kfctl", "address", "reconnect", operator.first.address, timeout=300)
        print(relocate.succeed())
    operator.get("configmap", "last-write")
    all_is_there(operator)


def test_all_hosts_are_lost_and_one_command_restores_the_cluster(operator: Operator, lab: Lab, tmp_path: Path) -> None:
    backup = restores.back_up(operator.first, tmp_path)
    operator.kubectl("create", "configmap", "too-late")
    new = lab.create("new1", operator.suite)
    lab.remove(*operator.hosts)
    restore = restores.prepare_new_host(operator, new, backup, *operator.control_planes)
    operator.control_planes[:] = [new]
    with operator.steps.step("restore"):
        print(new.run(*restore, "--yes", timeout=600))
    restores.confirm_operators(new)
    all_is_there(operator)
    names = {each["metadata"]["name"] for each in operator.get("configmaps")["items"]}
    assert names & {"last-write", "too-late"} == {"last-write"}
