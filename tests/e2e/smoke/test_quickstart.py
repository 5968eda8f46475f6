"""The quick start: from packages to a five-host HA cluster that survives a power cut. The tests run in order."""

from __future__ import annotations

import pytest

from tests.lab import Lab
from tests.lab.artifacts import CURRENT
from tests.support.cluster import blackout, checks, dead_host, services
from tests.support.cluster.operator import ADMIN, Operator

pytestmark = [pytest.mark.smoke, pytest.mark.timeout(1500)]


@pytest.fixture(scope="module")
def operator(lab: Lab) -> Operator:
    operator = Operator.with_hosts(lab, "trixie", CURRENT, 3, 2)
    services.configure(operator, 10)
    operator.build()
    checks.deploy_echo(operator)
    return operator


def test_five_hosts_become_a_cluster(operator: Operator) -> None:
    checks.cluster_works(operator)
    roles = {n["metadata"]["name"]: n["metadata"]["labels"] for n in operator.get("nodes")["items"]}
    assert {name for name, labels in roles.items() if "node-role.kubernetes.io/control-plane" in labels} == {
        host.name for host in operator.control_planes
    }


def test_a_service_gets_an_address_that_serves_its_page(operator: Operator) -> None:
    address = services.publish(operator)
    assert address in {services.pool_address(operator, index) for index in range(10)}
    operator.retry("kfctl vip status lists it", lambda: address in operator.first.run("kfctl", "vip", "status"), 20)


def test_plan_shows_no_changes(operator: Operator) -> None:
    checks.nothing_to_change(operator)


def test_a_second_join_and_a_second_init_change_nothing(operator: Operator) -> None:
    worker = operator.workers[0]
    before = operator.get("node", worker.name)["metadata"]["uid"]
    worker.run(*operator.token(), timeout=120)
    operator.first.run(*operator.init_command(), timeout=120)
    assert operator.get("node", worker.name)["metadata"]["uid"] == before


def test_status_is_healthy_and_lists_all_hosts(operator: Operator) -> None:
    operator.retry("kfctl status is healthy", lambda: operator.first.run_coded("kfctl", "status")[0] == 0, 60)
    output = operator.first.run("kfctl", "status")
    assert all(host.name in output for host in operator.hosts), output


def test_doctor_tries_pods_on_all_nodes_and_leaves_none(operator: Operator) -> None:
    with operator.steps.step("kfctl doctor"):
        assert "with pods on 5 node(s) just now" in operator.first.run("sh", "-c", "kfctl doctor 2>&1")
    operator.retry(
        "no pod is left", lambda: not operator.get("pods,services", "--namespace=kubefort-check")["items"], 20
    )


def test_kubeadm_reads_the_certificates(operator: Operator) -> None:
    output = operator.first.run("kubeadm", "certs", "check-expiration", f"--kubeconfig={ADMIN}")
    for certificate in ("apiserver", "etcd-server", "front-proxy-client", "controller-manager.conf"):
        assert certificate in output
    assert "MISSING" not in output.upper()


def test_a_user_gets_a_kubeconfig(operator: Operator) -> None:
    operator.first.run("kfctl", "kubeconfig", "--user=alice", "--group=developers", "--output-file=/root/alice.conf")
    assert "developers" in operator.first.run("kubectl", "--kubeconfig=/root/alice.conf", "auth", "whoami")


def test_applications_and_kfctl_work_while_the_first_host_is_off(operator: Operator) -> None:
    """The limits allow for a busy machine; the demo and the benchmarks measure the actual times."""
    loss, api_outage = dead_host.survive_first(operator)
    assert len(loss.leads) == 4
    assert api_outage < 5
    assert dead_host.removals(operator)[-1:] == [operator.first.name]
    assert loss.gap_s < 60, "Kubernetes alone takes 68 s"


def test_cluster_survives_power_cut_of_all_hosts(operator: Operator) -> None:
    address = services.address_of(operator)
    blackout.survive(operator)
    services.wait_for_page(operator, address)


def test_drift_is_corrected_and_reported(operator: Operator) -> None:
    host = operator.control_planes[1]
    manifest = "/etc/kubernetes/manifests/kube-scheduler.yaml"
    before = host.read(manifest)
    host.run("rm", manifest)
    host.run("sysctl", "-w", "net.ipv4.ip_forward=0")
    operator.retry("the manifest is back", lambda: host.read(manifest) == before, 60)
    operator.retry("ip_forward is back", lambda: host.run("sysctl", "-n", "net.ipv4.ip_forward").strip() == "1", 60)
    operator.retry(
        "an event names the manifest", lambda: "kube-scheduler.yaml" in operator.first.run("kfctl", "events"), 60
    )


def test_a_reset_host_is_clean_and_can_join_again(operator: Operator) -> None:
    worker = operator.workers[1]
    operator.first.run("kfctl", "node", "remove", worker.name, "--no-drain", "--yes", timeout=300)
    assert worker.name not in {n["metadata"]["name"] for n in operator.get("nodes")["items"]}
    for path in ("/etc/kubernetes", "/var/lib/kubelet", "/etc/cni/net.d/10-kubefort.conflist"):
        assert not worker.exists(path), path
    assert "cni0" not in worker.run("ip", "link")
    operator.join(worker)
    checks.cluster_works(operator)
