"""Remove, rejoin and replace nodes under load. The tests run in order."""

import json

import pytest

from tests.lab import Lab
from tests.lab.artifacts import CURRENT
from tests.support.cluster import checks, web
from tests.support.cluster.load import Available, Load
from tests.support.cluster.operator import JOIN, Operator

pytestmark = pytest.mark.timeout(1800)


@pytest.fixture(scope="module")
def operator(lab: Lab) -> Operator:
    operator = Operator.with_hosts(lab, "trixie", CURRENT, 3, 2)
    operator.build()
    checks.deploy_echo(operator)
    web.deploy(operator)
    checks.cluster_works(operator)
    return operator


def test_node_is_removed_without_downtime_and_rejoins_with_labels_and_taints(operator: Operator) -> None:
    leaving = operator.workers[0]
    operator.first.run("kfctl", "node", "label", leaving.name, "disk=ssd")
    operator.first.run("kfctl", "node", "taint", leaving.name, "slow:PreferNoSchedule")
    with Load(operator) as load, Available(load, web.NAME) as available:
        with operator.steps.step(f"kfctl node remove {leaving.name} under load"):
            operator.first.run("kfctl", "node", "remove", leaving.name, "--yes", timeout=600)
        load.settle()
        print(load.summary(), load.reasons(), sep="\n")
        assert (load.failed, load.missed()) == ([], 0)
        assert available.fewest >= 2
    assert leaving.name not in {node["metadata"]["name"] for node in operator.get("nodes")["items"]}
    assert not leaving.exists("/etc/kubernetes/kubelet.conf")
    operator.join(leaving)
    node = operator.get("node", leaving.name)
    assert node["metadata"]["labels"]["disk"] == "ssd"
    assert {"key": "slow", "effect": "PreferNoSchedule"} in node["spec"]["taints"]
    checks.cluster_works(operator)


def test_remove_refuses_to_give_up_etcd_fault_tolerance(operator: Operator) -> None:
    code, output = operator.first.run_coded("kfctl", "node", "remove", "cp3", "--yes", check=False)
    assert code != 0
    assert "no fault tolerance" in output
    assert not operator.get("node", "cp3")["spec"].get("unschedulable")


def test_a_dead_control_plane_is_replaced(operator: Operator) -> None:
    dead = operator.control_planes[2]
    operator.first.run("kfctl", "node", "label", dead.name, "rack=7")
    dead.cut_power()

    def noticed() -> bool:
        hosts = json.loads(operator.first.run("kfctl", "nodes", "--output=json"))
        return not next(host["connected"] for host in hosts if host["name"] == dead.name)

    operator.retry(f"the coordinator notices that {dead.name} is gone", noticed, 120)
    with operator.steps.step(f"kfctl node remove {dead.name} --replace-with cp4"):
        output = operator.first.run("kfctl", "node", "remove", dead.name, "--replace-with=cp4", "--yes", timeout=600)
    command = JOIN.search(output)
    assert command is not None, output
    new = operator.lab.create("cp4")
    operator.control_planes[2] = new
    operator.install_on(new)
    with operator.steps.step("run the printed join command on cp4"):
        new.run(*command[0].split(), timeout=600)
    operator.lab.remove(dead)
    assert operator.get("node", "cp4")["metadata"]["labels"]["rack"] == "7"
    checks.cluster_works(operator)
    checks.nothing_to_change(operator)
    print(operator.steps.table())
