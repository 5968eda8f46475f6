"""Three control-plane hosts run the workloads too. Planned work fails no request to a Service. Run in order."""

import json

import pytest

from tests.lab import Lab, bundle
from tests.lab.artifacts import CURRENT, PREVIOUS_MINOR
from tests.support.cluster import blackout, checks, rolling_reboot, services
from tests.support.cluster.operator import CLUSTER_FILE, Operator
from tests.support.kfctl.fixes import commands

pytestmark = pytest.mark.timeout(1800)

TAINT = "node-role.kubernetes.io/control-plane"


@pytest.fixture(scope="module")
def operator(lab: Lab) -> Operator:
    operator = Operator.with_hosts(lab, "trixie", PREVIOUS_MINOR, 3, 0)
    services.configure(operator, 2)
    operator.build_from_file()
    return operator


def tainted(operator: Operator) -> list[str]:
    nodes = operator.get("nodes")["items"]
    return [node["metadata"]["name"] for node in nodes if TAINT in {t["key"] for t in node["spec"].get("taints", ())}]


def advice(operator: Operator) -> str:
    found = json.loads(operator.kfctl("doctor", "-o", "json"))
    return "".join(commands(each, "run")[0] for each in found if each["reason"] == "NoSchedulableNode")


def test_the_commands_that_doctor_names_let_pods_run(operator: Operator) -> None:
    assert tainted(operator) == ["cp1", "cp2", "cp3"]
    print(operator.first.run("sh", "-ec", advice(operator), timeout=300))
    assert (tainted(operator), advice(operator)) == ([], "")
    rolling_reboot.deploy(operator, tolerant=False)


def test_a_drain_stops_early_if_no_node_accepts_the_replacement(operator: Operator) -> None:
    operator.kubectl("cordon", "cp1", "cp2")
    operator.kubectl("scale", f"deployment/{services.NAME}", "--replicas=4")
    operator.kubectl("rollout", "status", f"deployment/{services.NAME}")
    services.apply(operator, services.budget(3))
    code, output = operator.first.run_coded("kfctl", "node", "drain", "cp3", check=False, timeout=120)
    assert (code, "no node accepts" in output) == (1, True), output
    operator.kubectl("uncordon", "cp1", "cp2", "cp3")
    rolling_reboot.deploy(operator, tolerant=False)


def test_removed_taints_stay_removed_through_an_upgrade(operator: Operator) -> None:
    operator.settings["controlPlaneWorkloads"] = False
    operator.first.write(CLUSTER_FILE, operator.cluster_file())
    operator.kfctl("apply", "-f", CLUSTER_FILE, "--yes")
    assert tainted(operator) == ["cp1", "cp2", "cp3"]
    operator.kubectl("taint", "node", "cp1", f"{TAINT}-")
    operator.kfctl("node", "taint", "cp2", f"{TAINT}-")
    operator.add_bundle(bundle.ensure(CURRENT))
    with services.Visitors(services.address_of(operator)) as visitors:
        operator.kfctl("upgrade", "apply", CURRENT, "--yes", timeout=900)
    operator.version = CURRENT
    assert visitors.failed == []
    assert (checks.kubelets(operator), tainted(operator)) == ({CURRENT}, ["cp3"])


def test_reboot(operator: Operator) -> None:
    rolling_reboot.without_downtime(operator, services.address_of(operator))
    assert tainted(operator) == ["cp3"]


def test_power_cut(operator: Operator) -> None:
    address = services.address_of(operator)
    operator.lab.cut_power()
    operator.lab.restore_power()
    blackout.heartbeats(operator)
    services.wait_for_page(operator, address, 180)
    assert tainted(operator) == ["cp3"]
