"""Check that cluster.yaml settings take effect in a real cluster."""

import json
from typing import Any

import pytest

from tests.lab import Lab, bundle
from tests.lab.artifacts import CURRENT
from tests.support.cluster import checks
from tests.support.cluster.background_command import BackgroundCommand
from tests.support.cluster.operator import BUNDLE, CLUSTER_FILE, Operator
from tests.support.cluster.retry import bootstrap
from tests.support.cluster.run_modes import active_modes

pytestmark = pytest.mark.timeout(1200)
VERSION = CURRENT
LOGS = "/var/log/kubernetes"
TAINT = {"key": "dedicated", "value": "db", "effect": "NoSchedule"}
SETTINGS = {
    "podSubnets": ["10.60.0.0/16", "fd00:60::/48"],
    "serviceSubnets": ["10.61.0.0/16", "fd00:61::/112"],
    "keyAlgorithm": "RSA-2048",
    "encryptionAtRest": True,
    "certSans": ["api.example.org"],
    "components": {
        "kube-apiserver": {
            "extraArgs": {"audit-log-path": f"{LOGS}/audit.log", "audit-log-maxage": "7"},
            "extraVolumes": [
                {
                    "name": "audit",
                    "hostPath": "/var/log/kubernetes",
                    "mountPath": "/var/log/kubernetes",
                    "readOnly": False,
                }
            ],
        },
        "kube-scheduler": {"patch": {"metadata": {"annotations": {"example.org/team": "platform"}}}},
    },
    "kubelet": {"maxPods": 42},
}


@pytest.fixture(scope="module")
def operator(lab: Lab) -> Operator:
    operator = Operator.with_hosts(lab, "trixie", VERSION, 1, 1, with_vip=False)
    for number, host in enumerate(operator.hosts, 1):
        host.run("sysctl", "-w", "net.ipv6.conf.all.disable_ipv6=0", "net.ipv6.conf.eth0.disable_ipv6=0")
        host.run("ip", "address", "add", f"fd00:77::{number}/64", "dev", "eth0", "nodad")
    operator.install()
    operator.first.put(bundle.ensure(VERSION), BUNDLE)
    document = json.loads(operator.cluster_file()) | SETTINGS
    document["hosts"][1] |= {"labels": {"disk": "ssd"}, "taints": [TAINT]}
    operator.first.write(CLUSTER_FILE, json.dumps(document))
    bootstrap(operator)
    checks.deploy_echo(operator)
    checks.cluster_works(operator)
    return operator


def pod(operator: Operator, name: str) -> Any:
    return operator.get("pod", name, "--namespace=kube-system")


def test_dual_stack(operator: Operator) -> None:
    for each in operator.get("pods", "--selector=app=echo")["items"]:
        ipv4, ipv6 = (address["ip"] for address in each["status"]["podIPs"])
        assert ipv4.startswith("10.60."), each["status"]
        assert ipv6.startswith("fd00:60:"), each["status"]


def test_host_labels_and_taints(operator: Operator) -> None:
    node = operator.get("node", operator.workers[0].name)
    assert node["metadata"]["labels"]["disk"] == "ssd"
    assert node["spec"]["taints"] == [TAINT]


def test_extra_arguments_and_volumes(operator: Operator) -> None:
    container = pod(operator, "kube-apiserver-cp1")["spec"]["containers"][0]
    assert "--audit-log-maxage=7" in container["command"]
    assert LOGS in {mount["mountPath"] for mount in container["volumeMounts"]}


def test_patches(operator: Operator) -> None:
    assert pod(operator, "kube-scheduler-cp1")["metadata"]["annotations"]["example.org/team"] == "platform"
    assert {node["status"]["capacity"]["pods"] for node in operator.get("nodes")["items"]} == {"42"}


def test_key_algorithm_and_cert_sans(operator: Operator) -> None:
    for name in ("ca", "apiserver", "etcd/server"):
        output = operator.first.run("openssl", "x509", "-noout", "-text", "-in", f"/etc/kubernetes/pki/{name}.crt")
        assert "rsaEncryption" in output
        assert "(2048 bit)" in output
    names = operator.first.run("openssl", "x509", "-noout", "-text", "-in", "/etc/kubernetes/pki/apiserver.crt")
    assert "DNS:api.example.org" in names


def test_plan_shows_no_changes(operator: Operator) -> None:
    checks.nothing_to_change(operator)


def test_apply_finishes_after_kfctl_is_killed(operator: Operator) -> None:
    def statuses() -> dict[str, str]:
        listed = json.loads(operator.first.run("kfctl", "operation", "list", "--output=json"))
        return {each["kind"]: each["status"] for each in listed if each["kind"] in ("convert", "configure")}

    components = {"kube-controller-manager": {"runMode": "systemd"}, "kube-scheduler": {"extraArgs": {"v": "3"}}}
    document = {"apiVersion": "kubefort.dev/v1", "kind": "Cluster", "components": components}
    operator.first.write("/root/changed.yaml", json.dumps(document))
    with BackgroundCommand(operator.first, "kfctl", "apply", "-f", "/root/changed.yaml") as applying:
        applying.wait_for("Convert kube-controller-manager", 120)
        applying.signal("KILL")
        assert "Apply the new settings" not in applying.wait()[1], "kfctl was killed during the first operation"
    succeeded = {"convert": "succeeded", "configure": "succeeded"}
    operator.retry("both operations have succeeded", lambda: statuses() == succeeded, 600)
    assert active_modes(operator.first, "kube-controller-manager") == ["systemd"]
    assert "--v=3" in operator.first.run("pgrep", "-ax", "kube-scheduler")
    operator.first.run("kfctl", "plan", "-f", "/root/changed.yaml")  # exits with 3 if changes remain
    checks.nothing_to_change(operator)
