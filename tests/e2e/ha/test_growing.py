"""One host becomes three; the virtual IP and the endpoint are added, changed and removed. The tests run in order."""

import json
from typing import Any

import pytest

from tests.lab import Lab, each
from tests.lab.artifacts import CURRENT
from tests.lab.shell import LabError
from tests.support.cluster import checks, endpoints
from tests.support.cluster.operator import CLUSTER_FILE, Operator

pytestmark = pytest.mark.timeout(1800)

NAME = "api.example.org"


@pytest.fixture(scope="module")
def operator(lab: Lab) -> Operator:
    operator = Operator.with_hosts(lab, "trixie", CURRENT, 3, 1, with_vip=False)
    operator.install()
    operator.init()
    operator.join(operator.workers[0])
    return operator


def address(operator: Operator, number: int) -> str:
    return f"{operator.first.address.rpartition('.')[0]}.{number}"


def apply_command(operator: Operator, **settings: Any) -> tuple[str, ...]:
    operator.first.write(CLUSTER_FILE, json.dumps({"apiVersion": "kubefort.dev/v1", "kind": "Cluster", **settings}))
    return ("kfctl", "apply", "-f", CLUSTER_FILE, "--yes", "--min-healthy-time=5s")


def apply_under_load(operator: Operator, new: str, **settings: Any) -> None:
    endpoints.change_under_load(operator, new, apply_command(operator, **settings))
    operator.kfctl("plan", "-f", CLUSTER_FILE)  # fails if there is anything left to change


def assert_endpoint(operator: Operator, host: str) -> None:
    server = f"server: https://{host}:6443\n"
    assert server in operator.workers[0].read("/etc/kubernetes/kubelet.conf")
    assert server in operator.first.read("/root/.kube/config")
    assert server in operator.get("configmap", "kube-proxy", "--namespace=kube-system")["data"]["kubeconfig.conf"]
    assert server in operator.get("configmap", "cluster-info", "--namespace=kube-public")["data"]["kubeconfig"]
    kubeadm = operator.get("configmap", "kubeadm-config", "--namespace=kube-system")["data"]["ClusterConfiguration"]
    assert f"controlPlaneEndpoint: {host}:6443\n" in kubeadm
    assert operator.first.run("kubectl", "get", "--raw=/readyz").strip() == "ok"


def resolve_name_to(operator: Operator, to: str) -> None:
    script = f"kept=$(grep -v {NAME} /etc/hosts); printf '%s\\n' \"$kept\" '{to} {NAME}' > /etc/hosts"
    each(lambda host: host.run("sh", "-c", script), operator.hosts)


def test_unusable_addresses_are_refused_before_anything_changes(operator: Operator) -> None:
    for settings, words in (
        ({"vip": {"address": operator.control_planes[1].address}}, "is in use by"),
        ({"vip": {"address": "198.51.100.7"}}, "is in no subnet"),
        ({"endpoint": f"{operator.workers[0].address}:6443"}, "cannot reach this cluster"),
    ):
        with pytest.raises(LabError, match=words):
            operator.first.run(*apply_command(operator, **settings), timeout=180)
    apply_command(operator, vip=None, endpoint="", certSans=[])
    operator.kfctl("plan", "-f", CLUSTER_FILE)


def test_one_host_gains_a_virtual_ip_and_two_more_hosts(operator: Operator) -> None:
    vip = address(operator, 250)
    apply_under_load(operator, vip, vip={"address": vip})
    assert_endpoint(operator, vip)
    for host in operator.control_planes[1:]:
        operator.join(host)
    operator.wait_for_coordinators()
    checks.one_holder(operator)


def test_address_and_vrrp_settings_change_under_load(operator: Operator) -> None:
    old, new = operator.vip, address(operator, 251)
    apply_under_load(operator, new, vip={"address": new, "vrid": 77, "intervalMs": 200, "transport": "multicast"})
    assert_endpoint(operator, new)
    assert checks.vip_holders(operator, old) == []
    checks.one_holder(operator)


def test_endpoint_becomes_a_name(operator: Operator) -> None:
    resolve_name_to(operator, operator.vip)
    apply_under_load(operator, operator.vip, endpoint=f"{NAME}:6443")
    assert_endpoint(operator, NAME)


def test_virtual_ip_is_removed_only_when_the_endpoint_does_not_need_it(operator: Operator) -> None:
    old = operator.vip
    with pytest.raises(LabError, match=f"{NAME} resolves to {old}"):
        operator.first.run(*apply_command(operator, vip=None), timeout=180)
    apply_under_load(operator, operator.first.address, vip=None, endpoint="")
    assert_endpoint(operator, operator.first.address)
    operator.retry("no host to hold the address", lambda: not checks.vip_holders(operator, old), 60)


def test_three_hosts_gain_a_virtual_ip_and_survive_the_loss_of_the_first(operator: Operator, lab: Lab) -> None:
    vip = address(operator, 252)
    apply_under_load(operator, vip, vip={"address": vip})
    lab.cut_power(operator.first)
    second = operator.control_planes[1]
    operator.retry("a write through the virtual IP", lambda: second.run("kubectl", "create", "namespace", "after"), 60)
    operator.retry("another coordinator", lambda: second.run("kfctl", "nodes"), 90)
