"""Renew certificates and rotate CAs and keys under load. The tests run in order.

Each step starts its own load with the current admin kubeconfig, because one from before `accept` stops working.
"""

import base64
import json
import time
from typing import Any

import pytest
import yaml
from kubefort.pki.ca import issued_before

from tests.lab import Lab, bundle
from tests.lab.artifacts import CURRENT
from tests.support.cluster import checks
from tests.support.cluster.load import Load
from tests.support.cluster.operator import ADMIN, BUNDLE, CLUSTER_FILE, Operator
from tests.support.cluster.retry import bootstrap

pytestmark = pytest.mark.timeout(3600)


@pytest.fixture(scope="module")
def operator(lab: Lab) -> Operator:
    operator = Operator.with_hosts(lab, "trixie", CURRENT, 3, 1)
    operator.install()
    operator.first.put(bundle.ensure(operator.version), BUNDLE)
    operator.first.write(CLUSTER_FILE, json.dumps(json.loads(operator.cluster_file()) | {"encryptionAtRest": True}))
    bootstrap(operator)
    operator.wait_for_coordinators()
    checks.deploy_echo(operator)
    checks.cluster_works(operator)
    return operator


def certificates(operator: Operator) -> dict[tuple[str, str], dict[str, Any]]:
    """Return the certificates that the agents report, by (host, certificate name)."""
    listed = json.loads(operator.first.run("kfctl", "certs", "list", "--output=json"))
    return {(each["host"], each["certificate"]["name"]): each["certificate"] for each in listed if each["host"]}


def under_load(operator: Operator, name: str, *command: str) -> None:
    """Run a command and assert that no write, read or watch through the virtual IP is disrupted."""
    with Load(operator, name=name) as load:
        with operator.steps.step(f"{' '.join(command)} under load"):
            operator.first.run(*command, timeout=2400)
        load.settle()
        operator.steps.figure(" ".join(command), load.summary())
        print(operator.steps.table(), load.reasons(), sep="\n")
        assert (load.failed, load.missed()) == ([], 0)


def test_renewed_certificates_are_served(operator: Operator) -> None:
    before = certificates(operator)
    assert {host for host, _ in before} == {host.name for host in operator.hosts}
    newest = max(each["notBefore"] for each in before.values())
    operator.retry(
        "the certificates are older than the allowed clock skew", lambda: issued_before(newest, time.time()), 120
    )
    under_load(operator, "renew", "kfctl", "certs", "renew")
    after = certificates(operator)
    planes, kept = {host.name for host in operator.control_planes}, ("kubelet", "ca", "etcd/ca", "front-proxy-ca")
    renewable = [(host, name) for host, name in before if host in planes and name not in kept]
    assert renewable
    assert [key for key in renewable if after[key]["notBefore"] <= before[key]["notBefore"]] == []
    assert {each["served"] for each in after.values()} == {"", "this"}


@pytest.mark.parametrize("step", ["accept", "use", "drop"])
def test_ca_rotation_causes_no_downtime(operator: Operator, step: str) -> None:
    before = certificates(operator)
    under_load(operator, f"ca-{step}", "kfctl", "certs", "rotate", "ca", f"--until={step}")
    after = certificates(operator)
    for host in operator.hosts:
        assert ((host.name, "ca (2)") in after) == (step != "drop")
        changed = after[host.name, "kubelet"]["issuerKeyId"] != before[host.name, "kubelet"]["issuerKeyId"]
        assert changed == (step == "use"), host.name
    checks.cluster_works(operator)


def test_old_ca_is_no_longer_trusted(operator: Operator) -> None:
    config = yaml.safe_load(operator.first.read(ADMIN))
    ca = base64.b64decode(config["clusters"][0]["cluster"]["certificate-authority-data"]).decode()
    assert ca.count("BEGIN CERTIFICATE") == 1
    maps = {
        "kube-root-ca.crt": operator.get("configmap", "kube-root-ca.crt")["data"]["ca.crt"],
        "extension-apiserver-authentication": operator.get(
            "configmap", "extension-apiserver-authentication", "--namespace=kube-system"
        )["data"]["client-ca-file"],
    }
    assert {name: text.strip() for name, text in maps.items()} == dict.fromkeys(maps, ca.strip())
    checks.nothing_to_change(operator)


def test_encryption_key_rotation_causes_no_downtime(operator: Operator) -> None:
    operator.kubectl("create", "secret", "generic", "kept", "--from-literal=word=mellon")
    under_load(operator, "encryption", "kfctl", "certs", "rotate", "encryption-key")
    kept = operator.get("secret", "kept")["data"]["word"]
    assert base64.b64decode(kept) == b"mellon"
    stored = checks.etcdctl(operator, "get", "/registry/secrets/default/kept", "--print-value-only")
    assert "k8s:enc:secretbox:v1:key2-" in stored


def accepted(operator: Operator, token: str) -> set[bool]:
    """Return the set of answers of the API servers: True if one accepts the token, False if one rejects it."""
    whoami = (
        "kubectl",
        "--kubeconfig=/dev/null",
        "--certificate-authority=/etc/kubernetes/pki/ca.crt",
        "auth",
        "whoami",
    )
    found = set()
    for host in operator.control_planes:
        code, output = host.run_coded(*whoami, f"--server=https://{host.address}:6443", f"--token={token}", check=False)
        assert ("Unauthorized" if code else "system:serviceaccount:default:default") in output
        found.add(not code)
    return found


def test_old_tokens_are_valid_until_key_is_dropped_even_after_power_cut(operator: Operator) -> None:
    """Each host restarts with the keys of the current rotation step, read from its own disk."""
    metadata = {"name": "lasting", "annotations": {"kubernetes.io/service-account.name": "default"}}
    secret = {"apiVersion": "v1", "kind": "Secret", "type": "kubernetes.io/service-account-token", "metadata": metadata}
    operator.kubectl("create", "-f", "-", stdin=json.dumps(secret).encode())
    old = operator.kubectl("create", "token", "default").strip()
    under_load(operator, "sa-use", "kfctl", "certs", "rotate", "sa-key", "--until=use")
    new = operator.kubectl("create", "token", "default").strip()
    operator.lab.cut_power()
    operator.lab.restore_power(wait=True)
    checks.cluster_works(operator)
    assert [accepted(operator, token) for token in (old, new)] == [{True}, {True}]
    under_load(operator, "sa-drop", "kfctl", "certs", "rotate", "sa-key", "--grace-period=10s")
    lasting = base64.b64decode(operator.get("secret", "lasting")["data"]["token"]).decode()
    assert [accepted(operator, token) for token in (old, new, lasting)] == [{False}, {True}, {True}]
    checks.cluster_works(operator)
