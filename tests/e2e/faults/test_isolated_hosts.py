"""Hosts that boot in isolation, or with a changed identity or disk. The tests run in order.

Each host uses a different run mode. The lab has no registry, DNS server or time server.
"""

import json
import time

import pytest

from tests.lab import Host, Lab, each
from tests.lab.artifacts import CURRENT
from tests.lab.shell import run
from tests.support.cluster import blackout, checks
from tests.support.cluster.operator import ADMIN, JOIN, Operator
from tests.support.cluster.run_modes import COMPONENTS, MODES, PROCESSES, active_modes, one_in_each, running

pytestmark = pytest.mark.timeout(1800)


@pytest.fixture(scope="module")
def operator(lab: Lab) -> Operator:
    operator = Operator.with_hosts(lab, "trixie", CURRENT, 3, 0)
    operator.settings["store"] = "sqlite"
    one_in_each(operator)
    operator.build_from_file()
    checks.deploy_echo(operator)
    checks.cluster_works(operator)
    return operator


def all_run(host: Host, *binaries: str) -> bool:
    listing = host.run(*PROCESSES)
    return all(running(listing, binary) for binary in binaries)


def kfctl_output(operator: Operator, command: str) -> str:
    return operator.first.run("kfctl", command, check=False)


def test_metrics_endpoints_are_the_same_in_every_run_mode(operator: Operator) -> None:
    for host, mode in zip(operator.hosts, MODES, strict=True):
        assert active_modes(host, "etcd") == [mode]
        assert "etcd_server_has_leader 1" in host.run("curl", "-sf", "http://127.0.0.1:2381/metrics")
        for port in (6443, 10257, 10259):
            connection = (f"--kubeconfig={ADMIN}", f"--server=https://127.0.0.1:{port}", "--insecure-skip-tls-verify")
            assert f'git_version="{operator.version}"' in host.run("kubectl", *connection, "get", "--raw=/metrics")


def test_hosts_boot_in_isolation_and_two_form_a_cluster_without_coordinator(operator: Operator, lab: Lab) -> None:
    first, second, third = operator.hosts
    first.run("systemctl", "disable", "--now", "kubefort-coordinator")
    first.run("sync")
    lab.cut_power()
    lab.partition([first], [second, third])
    lab.partition([second], [third])
    powered_on = time.time()
    lab.restore_power(wait=True)
    for host in operator.hosts:
        operator.retry(
            f"all components of {host.name} run", lambda host=host: all_run(host, "kubelet", *COMPONENTS), 120
        )
        host.run("systemctl", "is-active", "kubefort-agent", "kubefort-vip")
    lab.cut_power(first)
    with operator.steps.step("from a quorum of hosts to the first write through the virtual IP"):
        lab.heal()
        write = (f"--server=https://{operator.vip}:6443", "annotate", "--overwrite", "namespace", "default", "by=two")
        operator.retry("a write", lambda: operator.kubectl("--request-timeout=3s", *write), 120)
    lab.restore_power(first, wait=True)
    blackout.heartbeats(operator, powered_on)
    checks.cluster_works(operator)
    first.run("systemctl", "enable", "--now", "kubefort-coordinator")
    checks.nothing_to_change(operator, 120)


def test_systemd_and_docker_components_start_without_kubelet(operator: Operator, lab: Lab) -> None:
    others = operator.hosts[1:]
    for host in others:
        operator.first.run("kfctl", "node", "pause", host.name)
        host.run("systemctl", "disable", "kubelet")
        host.run("sync")
    lab.cut_power(*others)
    lab.restore_power(*others, wait=True)
    checks.etcd_healthy(operator)
    checks.api_servers_ready(operator)
    assert each(lambda host: all_run(host, "kubelet"), others) == [False, False]
    assert "paused" in kfctl_output(operator, "status")
    for host in others:
        operator.first.run("kfctl", "node", "unpause", host.name)
    checks.cluster_works(operator)


def test_revoked_host_can_be_readmitted(operator: Operator) -> None:
    host = operator.hosts[2]
    operator.first.run("kfctl", "node", "revoke", host.name, "--yes")
    assert f"kfctl node readmit {host.name}" in kfctl_output(operator, "doctor")
    command = JOIN.search(operator.first.run("kfctl", "node", "readmit", host.name))
    assert command is not None
    assert "readmitted" in host.run(*command[0].split(), timeout=120)
    checks.nothing_to_change(operator)


def test_changed_machine_id_is_refused_and_doctor_shows_the_fix(operator: Operator) -> None:
    host = operator.hosts[1]
    own = host.read("/etc/machine-id")
    host.write("/etc/machine-id", f"{'5' * 32}\n")
    host.run("systemctl", "restart", "kubefort-agent")
    operator.retry("doctor shows the fix", lambda: f"echo {own.strip()}" in kfctl_output(operator, "doctor"), 60)
    host.write("/etc/machine-id", own)
    host.run("systemctl", "restart", "kubefort-agent")
    checks.nothing_to_change(operator)


def test_host_with_older_disk_is_reported_and_its_etcd_member_catches_up(operator: Operator, lab: Lab) -> None:
    host = operator.hosts[1]
    image = host.disk.file.with_suffix(".older")
    host.run("sync")
    lab.cut_power(host)
    run("cp", "--sparse=always", host.disk.file, image, timeout=300)
    lab.restore_power(host, wait=True)
    checks.etcd_healthy(operator)
    checks.nothing_to_change(operator, 120)
    operator.first.run("kfctl", "restart", "kube-scheduler", f"--host={host.name}", timeout=300)
    operator.kubectl("create", "configmap", "newer")
    lab.cut_power(host)
    image.replace(host.disk.file)
    with operator.steps.step("from booting with an older disk to a healthy etcd"):
        lab.restore_power(host, wait=True)
        operator.retry(
            "an event is recorded", lambda: "HostGenerationRegressed" in kfctl_output(operator, "events"), 60
        )
        checks.etcd_healthy(operator, 400)
    checks.cluster_works(operator)
    own = json.loads(host.run("kubectl", f"--kubeconfig={ADMIN}", "get", "configmap", "newer", "-o", "json"))
    assert own["metadata"]["name"] == "newer"
    print(operator.steps.table())
