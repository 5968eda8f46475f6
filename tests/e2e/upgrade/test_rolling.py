"""A rolling upgrade and its rollback cause no downtime under load. The tests run in order."""

from __future__ import annotations

import json

import pytest

from tests.lab import Lab, bundle
from tests.lab.artifacts import CURRENT, PREVIOUS_MINOR
from tests.support.cluster import checks, web
from tests.support.cluster.operator import Operator

pytestmark = [pytest.mark.slow, pytest.mark.timeout(2400)]

OLD, NEW = PREVIOUS_MINOR, CURRENT
NEW_BUNDLE = "/root/bundle-new"


@pytest.fixture(scope="module")
def operator(lab: Lab) -> Operator:
    operator = Operator.with_hosts(lab, "trixie", OLD, 3, 1)
    operator.build_from_file()
    checks.deploy_echo(operator)
    web.deploy(operator)
    checks.cluster_works(operator)
    operator.first.put(bundle.ensure(NEW), NEW_BUNDLE)
    return operator


def test_upgrade_causes_no_downtime(operator: Operator) -> None:
    with web.no_downtime(operator, "upgrade"):
        operator.kfctl("upgrade", "apply", NEW, f"--bundle={NEW_BUNDLE}", timeout=1500)


def test_all_components_are_upgraded_and_healthy(operator: Operator) -> None:
    assert checks.kubelets(operator) == {NEW}
    pods = operator.get("pods", "--namespace=kube-system")["items"]
    images = {c["image"].rpartition("/")[2] for pod in pods for c in pod["spec"]["containers"]}
    assert not any(OLD in image for image in images), images
    checks.cluster_works(operator)
    checks.nothing_to_change(operator)


def test_a_second_upgrade_has_nothing_to_do(operator: Operator) -> None:
    code, output = operator.first.run_coded("kfctl", "upgrade", "plan", NEW, check=False)
    assert code == 0
    assert "already" in output


def test_rollback_dry_run_changes_nothing(operator: Operator) -> None:
    plan = json.loads(operator.first.run("kfctl", "upgrade", "rollback", "--dry-run", "-o", "json"))
    assert {host["to"] for host in plan["hosts"]} == {OLD}
    assert any(phase["lastTook"] > 0 for phase in plan["phases"])
    assert {node["status"]["nodeInfo"]["kubeletVersion"] for node in operator.get("nodes")["items"]} == {NEW}


def test_rollback_causes_no_downtime(operator: Operator) -> None:
    with web.no_downtime(operator, "rollback"):
        operator.kfctl("upgrade", "rollback", timeout=1500)
    assert checks.kubelets(operator) == {OLD}
    checks.cluster_works(operator)
    checks.nothing_to_change(operator)
