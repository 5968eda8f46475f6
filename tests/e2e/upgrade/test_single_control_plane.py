"""With one control-plane host, each operation interrupts the API but must still succeed. Run in order."""

import json

import pytest

from tests.lab import Lab, bundle
from tests.lab.artifacts import CURRENT, PREVIOUS_MINOR
from tests.support.cluster import checks
from tests.support.cluster.operator import Operator

pytestmark = pytest.mark.timeout(3000)

OLD, NEW = PREVIOUS_MINOR, CURRENT


@pytest.fixture(scope="module")
def operator(lab: Lab) -> Operator:
    operator = Operator.with_hosts(lab, "trixie", OLD, 1, 1)
    operator.settings["encryptionAtRest"] = True
    operator.build_from_file()
    operator.kubectl("create", "secret", "generic", "kept", "--from-literal=word=mellon")
    return operator


def test_upgrade_and_rollback(operator: Operator) -> None:
    operator.add_bundle(bundle.ensure(NEW))
    for command, version in ((("apply", NEW, "--yes"), NEW), (("rollback", "--yes"), OLD)):
        output = operator.kfctl("upgrade", *command, timeout=1200)
        assert "Roll out kube-proxy" in output
        assert "no confirmation that kube-proxy" not in output
        assert checks.kubelets(operator) == {version}


def test_certificates_and_all_keys_are_rotated(operator: Operator) -> None:
    for command, file in (
        ("renew", "pki/apiserver.crt"),
        ("rotate ca", "pki/etcd/ca.crt"),
        ("rotate encryption-key", "encryption/config.yaml"),
        ("rotate sa-key --until=accept", "pki/sa.pub"),
    ):
        before = operator.first.read(f"/etc/kubernetes/{file}")
        operator.kfctl("certs", *command.split(), timeout=1200)
        assert operator.first.read(f"/etc/kubernetes/{file}") != before
        assert operator.get("secret", "kept")["data"]["word"] == "bWVsbG9u"


def test_etcd_and_kubelet_settings_are_applied(operator: Operator) -> None:
    flags = {"etcd": {"extraArgs": {"log-level": "warn"}}, "kubelet": {"extraArgs": {"v": "1"}}}
    operator.first.write("/root/changed.yaml", json.dumps(json.loads(operator.cluster_file()) | {"components": flags}))
    operator.kfctl("apply", "-f", "/root/changed.yaml", "--yes")
    assert "--log-level=warn" in operator.first.run("pgrep", "-ax", "etcd")
    assert all("--v=1" in host.run("pgrep", "-ax", "kubelet") for host in operator.hosts)
    checks.nothing_to_change(operator)
