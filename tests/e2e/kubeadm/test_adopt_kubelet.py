"""Adopt one kubeadm host whose kubelet has its own settings, then turn on Kubefort's defaults. Run in order."""

import json
from typing import Any

import pytest

from tests.lab import Lab, bundle
from tests.lab.artifacts import CURRENT
from tests.support.cluster import checks
from tests.support.cluster.operator import BUNDLE, CLUSTER_FILE, Operator
from tests.support.cluster.run_modes import setting
from tests.support.kubeadm.preload import for_kubeadm

pytestmark = pytest.mark.timeout(1200)
KUBELET = "/var/lib/kubelet"


@pytest.fixture(scope="module")
def operator(lab: Lab) -> Operator:
    operator = Operator.with_hosts(lab, "trixie", CURRENT, 1, 0, with_vip=False)
    for_kubeadm(operator).build()
    host = operator.first
    host.run("sed", "-i", "$a registryPullQPS: 0\\nfailSwapOn: false", f"{KUBELET}/config.yaml")
    host.run("sed", "-i", 's/ARGS="/&--max-pods=77 /', f"{KUBELET}/kubeadm-flags.env")
    host.run("systemctl", "restart", "kubelet")
    operator.install()
    host.put(bundle.ensure(CURRENT), BUNDLE)
    checks.deploy_echo(operator)
    checks.pod_network_works(operator)
    return operator


def running(operator: Operator) -> Any:
    return json.loads(operator.kubectl("get", "--raw=/api/v1/nodes/cp1/proxy/configz"))["kubeletconfig"]


def apply(operator: Operator, **settings: Any) -> None:
    operator.first.write(CLUSTER_FILE, json.dumps({"apiVersion": "kubefort.dev/v1", "kind": "Cluster", **settings}))
    operator.kfctl("apply", "-f", CLUSTER_FILE, "--yes")


def test_adoption_changes_no_kubelet_setting(operator: Operator) -> None:
    before, node = running(operator), operator.get("node", "cp1")["spec"]
    assert (before["maxPods"], before["registryPullQPS"]) == (77, 0)
    operator.kfctl("adopt", f"--bundle={BUNDLE}")
    operator.kfctl("adopt", "--yes")
    after = running(operator)
    del after["registerWithTaints"]  # applies only if the Node is created again; kubeadm sets the taint through the API
    assert (after, operator.get("node", "cp1")["spec"]) == (before, node)


def test_serving_certificates_can_be_turned_on(operator: Operator) -> None:
    apply(operator, kubeletServingCertificates="signed")
    apply(operator, kubeletServingCertificates="verified")
    assert "--kubelet-certificate-authority" in operator.first.run("pgrep", "-a", "kube-apiserver")
    assert running(operator)["maxPods"] == 77


@pytest.mark.parametrize("mode", ["systemd", "docker"])
def test_kube_proxy_on_the_host_sets_the_default_conntrack_timeouts(operator: Operator, mode: str) -> None:
    apply(operator, **json.loads(operator.kfctl("config", "view", "-o", "json")) | {"kubeProxy": {}})
    timeout = "net.netfilter.nf_conntrack_tcp_timeout_close_wait"
    operator.first.run("sysctl", "-w", f"{timeout}=60")
    operator.change(setting(["kube-proxy"], mode))
    assert operator.first.run("sysctl", "-n", timeout).strip() == "3600"
    checks.pod_network_works(operator)


def test_kubelet_is_verified_with_a_new_ca(operator: Operator) -> None:
    operator.kfctl("certs", "rotate", "ca", "--until=use")
    assert running(operator)["maxPods"] == 77
