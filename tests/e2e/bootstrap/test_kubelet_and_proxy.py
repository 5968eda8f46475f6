"""The kubelet's defaults, and changes to `kubelet` and `kubeProxy`, in a real cluster. The tests run in order."""

import json
from typing import Any

import pytest

from tests.lab import Lab
from tests.lab.artifacts import CURRENT
from tests.support.cluster import checks
from tests.support.cluster.operator import CLUSTER_FILE, Operator

pytestmark = pytest.mark.timeout(1200)
CA = "/etc/kubernetes/pki/ca.crt"


@pytest.fixture(scope="module")
def operator(lab: Lab) -> Operator:
    operator = Operator.with_hosts(lab, "trixie", CURRENT, 1, 0, with_vip=False)
    operator.first.run("mkdir", "-p", "/etc/kubernetes/manifests")
    operator.first.write("/etc/kubernetes/manifests/.kubelet-keep", "")
    operator.first.run("sed", "-i", "1i nameserver 127.0.0.1", "/etc/resolv.conf")
    operator.build_from_file()
    checks.deploy_echo(operator)
    return operator


def apply(operator: Operator, host: dict[str, Any] | None = None, **settings: Any) -> None:
    document = json.loads(operator.cluster_file()) | settings
    document["hosts"][0] |= host or {}
    operator.first.write(CLUSTER_FILE, json.dumps(document))
    operator.kfctl("apply", "-f", CLUSTER_FILE, "--yes")


def served(operator: Operator) -> str:
    """Return the kubelet's certificate. Raises LabError unless the cluster CA has signed it for the host's address."""
    address = operator.first.address
    command = f"openssl s_client -connect {address}:10250 -CAfile {CA} -verify_return_error -verify_ip {address}"
    return operator.first.run("sh", "-c", f"{command} </dev/null").split("-----")[2]


def rules(operator: Operator) -> tuple[bool, bool]:
    """Return whether the host has kube-proxy's iptables rules, and whether it has its nftables rules."""
    run = operator.first.run
    return "KUBE-SVC-" in run("iptables-save"), "kube-proxy" in run("nft", "list", "tables")


def test_api_server_verifies_the_kubelet(operator: Operator) -> None:
    assert f"--kubelet-certificate-authority={CA}" in operator.first.run("pgrep", "-a", "kube-apiserver")
    assert served(operator)
    checks.pod_network_works(operator)  # uses kubectl exec
    assert operator.kubectl("logs", "--namespace=kube-system", "daemonset/kube-proxy")


def test_production_defaults(operator: Operator) -> None:
    status = operator.get("node", "cp1")["status"]
    assert status["allocatable"]["cpu"] != status["capacity"]["cpu"]
    assert "kubelet" in operator.first.run("systemd-inhibit", "--list", "--mode=delay")
    assert "127.0.0.1" not in operator.first.run("cat", "/etc/kubefort/resolv.conf")


def test_apply_changes_the_kubelet(operator: Operator) -> None:
    apply(operator, {"kubelet": {"maxPods": 42}}, kubelet={"maxPods": 50, "registryPullQPS": 0, "healthzPort": 10348})
    running = json.loads(operator.kubectl("get", "--raw=/api/v1/nodes/cp1/proxy/configz"))["kubeletconfig"]
    assert (running["maxPods"], running["registryPullQPS"], running["healthzPort"]) == (42, 0, 10348)


def test_proxy_changes_to_nftables(operator: Operator) -> None:
    assert rules(operator) == (True, False)
    apply(operator, kubeProxy={"mode": "nftables"})
    operator.retry("only nftables rules", lambda: rules(operator) == (False, True), 60)
    checks.pod_network_works(operator)


def test_proxy_is_removed(operator: Operator) -> None:
    apply(operator, kubeProxy={"mode": "none"})
    assert operator.get("daemonsets", "--namespace=kube-system")["items"] == []
    operator.retry("no rules of kube-proxy", lambda: rules(operator) == (False, False), 60)


def test_renewed_certificate_is_served(operator: Operator) -> None:
    before = served(operator)
    operator.kfctl("certs", "renew")
    assert served(operator) != before
