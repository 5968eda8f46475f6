"""Recover with a backup and a snapshot after losing the coordinator's host, then all control planes. Run in order."""

from __future__ import annotations

import json
from pathlib import Path

import pytest

from tests.lab import Host, Lab
from tests.lab.artifacts import CURRENT
from tests.lab.shell import LabError
from tests.support.cluster import checks
from tests.support.cluster.background_command import BackgroundCommand
from tests.support.cluster.operator import Operator
from tests.support.cluster.restores import back_up, connected, download, restore_coordinator

pytestmark = [pytest.mark.slow, pytest.mark.timeout(3000)]

SNAPSHOT = "/root/etcd.db.gz.age"
ENCRYPTION_CONFIG = "/var/lib/kubefort/secrets/encryption-config"


@pytest.fixture(scope="module")
def operator(lab: Lab) -> Operator:
    operator = Operator.with_hosts(lab, "trixie", CURRENT, 3, 1)
    operator.build_from_file()
    checks.deploy_echo(operator)
    checks.cluster_works(operator)
    return operator


def test_coordinator_is_restored_on_another_control_plane_host(operator: Operator, lab: Lab, tmp_path: Path) -> None:
    lost, successor = operator.control_planes[:2]
    backup = back_up(lost, tmp_path)
    operator.kubectl("create", "secret", "generic", "kept", "--from-literal=key=value")
    lost.run("kfctl", "certs", "rotate-encryption-key", timeout=1200)
    config = successor.run("cat", ENCRYPTION_CONFIG)
    lab.cut_power(lost)
    restore_coordinator(operator, successor, backup)
    others = {host.name for host in operator.hosts if host is not lost}
    operator.retry("every agent finds the coordinator", lambda: connected(successor) == others, 300)
    successor.run("kfctl", "coordinator", "confirm", "--yes", timeout=300)
    successor.run("kfctl", "reset", lost.name, "--force", "--yes", timeout=300)
    operator.control_planes.remove(lost)
    assert successor.run("cat", ENCRYPTION_CONFIG) == config, "the backup lacks the key that the hosts use"
    assert "key2-" in successor.run("cat", "/var/lib/kubefort/coordinator/secrets/version-2/encryption-config")
    assert "kept" in {each["metadata"]["name"] for each in operator.get("secrets")["items"]}
    checks.nothing_to_change(operator)
    checks.cluster_works(operator)


def test_cluster_is_restored_on_new_host_after_losing_all_control_planes(
    operator: Operator, lab: Lab, tmp_path: Path
) -> None:
    coordinator, worker = operator.first, operator.workers[0]
    operator.kubectl("create", "configmap", "saved")
    coordinator.run("kfctl", "etcd", "snapshot", "save", "last", timeout=300)
    backup = back_up(coordinator, tmp_path)
    snapshot = download(coordinator, "/var/lib/kubefort/coordinator/snapshots/last.db.gz.age", tmp_path)
    pods = checks.echo_pods(operator)
    gone = list(operator.control_planes)
    lab.cut_power(*gone)

    new = lab.create("cp9", operator.suite)
    operator.control_planes[:] = [new]
    operator.install_on(new)
    restore_coordinator(operator, new, backup)
    new.run("kfctl", "coordinator", "confirm", "--yes", timeout=300)
    new.put(snapshot, SNAPSHOT)
    new.run("kfctl", "etcd", "snapshot", "add", SNAPSHOT, "kept-elsewhere", timeout=300)
    worker.run(*operator.token("worker", f"--host={worker.name}"), timeout=300)
    with BackgroundCommand(new, *operator.token("control-plane")):
        operator.retry("the hosts are connected", lambda: connected(new) == {new.name, worker.name}, 300)
        operator.retry("cp9 is prepared", lambda: _stage(new) == "etcd", 300)
        with operator.steps.step("kfctl etcd restore on a new host"):
            new.run("kfctl", "etcd", "restore", "kept-elsewhere", "--yes", timeout=900)
    for host in gone:
        new.run("kfctl", "reset", host.name, "--force", "--yes", timeout=300)
    checks.cluster_works(operator, 600)
    assert "saved" in {each["metadata"]["name"] for each in operator.get("configmaps")["items"]}
    assert checks.echo_pods(operator)[worker.name] == pods[worker.name], "the workload must keep running"
    print(operator.steps.table())


def _stage(host: Host) -> str:
    for each in json.loads(host.run("kfctl", "nodes", "-o", "json")):
        if each["name"] == host.name:
            return str(each["stage"])
    raise LabError(f"{host.name} is not listed")
