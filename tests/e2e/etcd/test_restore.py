"""etcd's data are copied, and come back after a majority of the control-plane hosts is gone. In order."""

from __future__ import annotations

import json

import pytest

from tests.lab import Lab
from tests.lab.artifacts import CURRENT
from tests.support.cluster import checks
from tests.support.cluster.operator import Operator

pytestmark = [pytest.mark.slow, pytest.mark.timeout(2400)]

SNAPSHOT = "before"
COPY = f"/var/lib/kubefort/snapshots/{SNAPSHOT}.db.gz.age"


@pytest.fixture(scope="module")
def operator(lab: Lab) -> Operator:
    operator = Operator.with_hosts(lab, "trixie", CURRENT, 3, 1)
    operator.build_from_file()
    checks.deploy_echo(operator)
    checks.whole(operator)
    return operator


def note(operator: Operator, name: str) -> None:
    operator.kubectl("create", "configmap", name)


def notes(operator: Operator) -> set[str]:
    return {each["metadata"]["name"] for each in operator.get("configmaps")["items"]} - {"kube-root-ca.crt"}


def revision(operator: Operator) -> int:
    return int(json.loads(operator.kubectl("get", "--raw=/api/v1/configmaps"))["metadata"]["resourceVersion"])


def test_a_snapshot_is_checked_and_kept_on_every_control_plane_host(operator: Operator) -> None:
    note(operator, "saved")
    operator.first.run("kfctl", "etcd", "snapshot", "save", SNAPSHOT, timeout=300)
    (saved,) = json.loads(operator.first.run("kfctl", "etcd", "snapshot", "list", "-o", "json"))
    assert (saved["name"], saved["verified"] > 0, saved["keys"] > 100) == (SNAPSHOT, True, True)
    for host in operator.control_planes:
        assert host.run("stat", "--format=%a", COPY).strip() == "600"
    operator.first.run("kfctl", "etcd", "snapshot", "verify", SNAPSHOT, timeout=300)
    assert "ago, checked" in operator.first.run_coded("kfctl", "status", check=False)[1]


def test_an_etcd_that_works_is_left_alone(operator: Operator) -> None:
    code, said = operator.first.run_coded("kfctl", "etcd", "restore", SNAPSHOT, "--yes", check=False, timeout=300)
    assert (code, "etcd has a quorum" in said) == (1, True), said
    checks.whole(operator)


@pytest.mark.parametrize("source", [SNAPSHOT, "--from-host=cp1"])
def test_the_one_host_that_is_left_gets_the_data_back(operator: Operator, lab: Lab, source: str) -> None:
    note(operator, f"late-{len(notes(operator))}")
    before, last = notes(operator), revision(operator)
    pods = checks.echo_pods(operator)
    lost = operator.control_planes[1:]
    lab.cut_power(*lost)
    with operator.steps.step(f"kfctl etcd restore {source}"):
        operator.first.run("kfctl", "etcd", "restore", source, "--yes", timeout=900)
    assert notes(operator) == ({"saved"} if source == SNAPSHOT else before)
    assert revision(operator) > last
    note(operator, f"after-{len(notes(operator))}")
    after = notes(operator)
    with operator.steps.step("the others come back and join by themselves"):
        lab.restore_power(*lost)
        checks.whole(operator, 900)
    assert notes(operator) == after
    worker = operator.workers[0].name
    assert checks.echo_pods(operator)[worker] == pods[worker], "the pod went on"
    checks.nothing_to_change(operator)
    print(operator.steps.table())
