"""The main job: from packages to a highly available cluster of five hosts that survives a power cut. In order."""

from __future__ import annotations

import pytest

from tests.lab import Lab
from tests.lab.artifacts import CURRENT
from tests.support.cluster import blackout, checks, vip_failover
from tests.support.cluster.operator import ADMIN, Operator

pytestmark = [pytest.mark.smoke, pytest.mark.timeout(1500)]


@pytest.fixture(scope="module")
def operator(lab: Lab) -> Operator:
    operator = Operator.with_hosts(lab, "trixie", CURRENT, 3, 2)
    operator.build()
    checks.deploy_echo(operator)
    return operator


def test_five_hosts_become_a_cluster(operator: Operator) -> None:
    checks.whole(operator)
    roles = {n["metadata"]["name"]: n["metadata"]["labels"] for n in operator.get("nodes")["items"]}
    assert {name for name, labels in roles.items() if "node-role.kubernetes.io/control-plane" in labels} == {
        host.name for host in operator.control_planes
    }


def test_a_second_plan_has_nothing_to_change(operator: Operator) -> None:
    checks.nothing_to_change(operator)


def test_a_second_join_and_a_second_init_change_nothing(operator: Operator) -> None:
    worker = operator.workers[0]
    before = operator.get("node", worker.name)["metadata"]["uid"]
    worker.run(*operator.token(), timeout=120)
    operator.first.run("kfctl", "init", "--bundle=/root/bundle", f"--vip={operator.vip}", timeout=120)
    assert operator.get("node", worker.name)["metadata"]["uid"] == before


def test_status_is_healthy_and_says_so(operator: Operator) -> None:
    operator.retry("kfctl status is healthy", lambda: operator.first.run_coded("kfctl", "status")[0] == 0, 60)
    said = operator.first.run("kfctl", "status")
    assert all(host.name in said for host in operator.hosts), said


def test_kubeadm_reads_the_certificates(operator: Operator) -> None:
    said = operator.first.run("kubeadm", "certs", "check-expiration", f"--kubeconfig={ADMIN}")
    for certificate in ("apiserver", "etcd-server", "front-proxy-client", "controller-manager.conf"):
        assert certificate in said
    assert "MISSING" not in said.upper()


def test_the_holders_power_cut_costs_little(operator: Operator) -> None:
    outage = vip_failover.survive(operator)
    assert outage < 5, "a bound that a busy machine keeps; the figure itself is measured by the demo and the benchmarks"


def test_a_power_cut_of_all_hosts_is_survived(operator: Operator) -> None:
    blackout.survive(operator)


def test_drift_is_put_back_and_reported(operator: Operator) -> None:
    host = operator.control_planes[1]
    manifest = "/etc/kubernetes/manifests/kube-scheduler.yaml"
    before = host.read(manifest)
    host.run("rm", manifest)
    host.run("sysctl", "-w", "net.ipv4.ip_forward=0")
    operator.retry("the manifest is back", lambda: host.read(manifest) == before, 60)
    operator.retry("ip_forward is back", lambda: host.read("/proc/sys/net/ipv4/ip_forward").strip() == "1", 60)
    operator.retry(
        "an event names the manifest", lambda: "kube-scheduler.yaml" in operator.first.run("kfctl", "events"), 60
    )


def test_a_reset_host_is_clean_and_can_join_again(operator: Operator) -> None:
    worker = operator.workers[1]
    operator.first.run("kfctl", "reset", worker.name, "--yes", timeout=300)
    assert worker.name not in {n["metadata"]["name"] for n in operator.get("nodes")["items"]}
    for path in ("/etc/kubernetes", "/var/lib/kubelet", "/etc/cni/net.d/10-kubefort.conflist"):
        assert not worker.exists(path), path
    assert "cni0" not in worker.run("ip", "link")
    operator.join(worker)
    checks.whole(operator)
