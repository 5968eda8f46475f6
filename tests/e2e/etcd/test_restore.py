"""Save an etcd snapshot, and restore etcd after most control-plane hosts are lost. The tests run in order."""

import base64
import json
from typing import Any

import pytest

from tests.lab import Lab
from tests.lab.artifacts import CURRENT
from tests.support.cluster import checks
from tests.support.cluster.operator import Operator

pytestmark = pytest.mark.timeout(2400)

SNAPSHOT = "before"
SNAPSHOT_FILE = f"/var/lib/kubefort/snapshots/{SNAPSHOT}.tar"


@pytest.fixture(scope="module")
def operator(lab: Lab) -> Operator:
    operator = Operator.with_hosts(lab, "trixie", CURRENT, 3, 1)
    operator.settings["store"] = "sqlite"
    operator.build_from_file()
    checks.deploy_echo(operator)
    checks.cluster_works(operator)
    return operator


def create_config_map(operator: Operator, name: str) -> None:
    operator.kubectl("create", "configmap", name)


def config_maps(operator: Operator) -> set[str]:
    return {each["metadata"]["name"] for each in operator.get("configmaps")["items"]} - {"kube-root-ca.crt"}


def revision(operator: Operator) -> int:
    return int(json.loads(operator.kubectl("get", "--raw=/api/v1/configmaps"))["metadata"]["resourceVersion"])


def listed(operator: Operator) -> dict[str, dict[str, Any]]:
    found = json.loads(operator.first.run("kfctl", "etcd", "snapshot", "list", "-o", "json"))
    return {each["name"]: each for each in found}


def test_snapshot_is_verified_and_stored_on_every_control_plane_host(operator: Operator) -> None:
    create_config_map(operator, "saved")
    operator.kubectl("create", "secret", "generic", "kept", "--from-literal=word=mellon")
    operator.first.run("kfctl", "etcd", "snapshot", "save", SNAPSHOT, timeout=300)
    saved = listed(operator)[SNAPSHOT]
    assert (saved["name"], saved["verified"] > 0, saved["keys"] > 100) == (SNAPSHOT, True, True)
    for host in operator.control_planes:
        assert host.run("stat", "--format=%a", SNAPSHOT_FILE).strip() == "600"
    operator.first.run("kfctl", "etcd", "snapshot", "verify", SNAPSHOT, timeout=300)
    assert "ago, verified" in operator.first.run_coded("kfctl", "status", check=False)[1]


def test_restore_refuses_healthy_etcd(operator: Operator) -> None:
    assert "needs no restore" in operator.kfctl("restore", "--yes")
    code, output = operator.first.run_coded("kfctl", "restore", f"--snapshot={SNAPSHOT}", "--yes", check=False)
    assert (code, "still has quorum" in output) == (1, True), output
    checks.cluster_works(operator)


def test_import_after_a_key_rotation_is_described_by_its_file(operator: Operator) -> None:
    saved, copy = listed(operator)[SNAPSHOT], f"/root/{SNAPSHOT}.tar"
    operator.first.run("cp", SNAPSHOT_FILE, copy)
    operator.first.run("kfctl", "etcd", "snapshot", "delete", SNAPSHOT, "--yes", timeout=300)
    operator.first.run("kfctl", "certs", "rotate", "encryption-key", timeout=900)
    operator.first.run("kfctl", "etcd", "snapshot", "add", copy, timeout=300)
    added = listed(operator)[SNAPSHOT]
    assert (added["kubernetesVersion"], added["verified"] > 0) == (CURRENT, True)
    assert abs(added["created"] - saved["created"]) < 60


@pytest.mark.parametrize("source", [(f"--snapshot={SNAPSHOT}",), ()], ids=["snapshot", "survivor"])
def test_restore_on_the_only_remaining_host(operator: Operator, lab: Lab, source: tuple[str, ...]) -> None:
    create_config_map(operator, f"late-{len(config_maps(operator))}")
    before, last = config_maps(operator), revision(operator)
    pods = checks.echo_pods(operator)
    lost = operator.control_planes[1:]
    lab.cut_power(*lost)
    doctor = ("kfctl", "doctor", "-o", "json")
    operator.retry(
        "doctor names the lost quorum",
        lambda: "EtcdQuorumLost" in operator.first.run(*doctor, check=False, timeout=120),
        180,
    )
    code, output = operator.first.run_coded("kfctl", "restore", *source, "--yes", check=False, timeout=120)
    assert (code, "--lost cp2,cp3" in output) == (1, True), output
    with operator.steps.step(" ".join(("kfctl restore", *source))):
        operator.kfctl("restore", *source, "--lost=cp2,cp3", "--yes", timeout=900)
    assert config_maps(operator) == ({"saved"} if source else before)
    assert revision(operator) > last
    assert base64.b64decode(operator.get("secret", "kept")["data"]["word"]) == b"mellon"
    stored = checks.etcdctl(operator, "get", "/registry/secrets/default/kept", "--print-value-only")
    assert "k8s:enc:secretbox:v1:key2-" in stored
    create_config_map(operator, f"after-{len(config_maps(operator))}")
    after = config_maps(operator)
    with operator.steps.step("the other hosts boot and rejoin automatically"):
        lab.restore_power(*lost)
        checks.cluster_works(operator, 900)
    assert config_maps(operator) == after
    worker = operator.workers[0].name
    assert checks.echo_pods(operator)[worker] == pods[worker], "the pod must keep running"
    checks.nothing_to_change(operator)
    print(operator.steps.table())
