"""Lose the control plane three times, and run `kfctl restore` on a new host each time. The tests run in order."""

import json
from pathlib import Path

import pytest

from tests.lab import Host, Lab
from tests.lab.artifacts import CURRENT
from tests.support.cluster import checks
from tests.support.cluster.background_command import BackgroundCommand
from tests.support.cluster.operator import Operator
from tests.support.cluster.restores import back_up, confirm_operators, connected, prepare_new_host

pytestmark = pytest.mark.timeout(1200)


def in_subnet_of(host: Host, last: int) -> str:
    return f"{host.address.rpartition('.')[0]}.{last}"


@pytest.fixture(scope="module")
def operator(lab: Lab) -> Operator:
    operator = Operator.with_hosts(lab, "trixie", CURRENT, 1, 1)
    operator.service_addresses = in_subnet_of(operator.first, 240)
    operator.settings["controlPlaneWorkloads"] = True
    operator.build_from_file()
    checks.deploy_echo(operator)
    operator.kubectl("create", "secret", "generic", "saved", "--from-literal=word=kept")
    port = operator.get("service", "echo")["spec"]["ports"][0]["targetPort"]
    operator.kubectl("expose", "service", "echo", "--name=outside", "--type=LoadBalancer", f"--target-port={port}")
    return operator


def is_restored(operator: Operator) -> None:
    """Check the data with root's own kubeconfig, the health, the Service address, and that no lost host is left."""
    host = operator.first
    assert host.run("kubectl", "get", "secrets", "-o", "jsonpath={.items[*].data.word}") == "a2VwdA=="
    operator.retry("every host is connected", lambda: connected(host) == {each.name for each in operator.hosts}, 180)
    confirm_operators(host)
    checks.cluster_works(operator)
    checks.nothing_to_change(operator)
    operator.retry("the cluster is healthy", lambda: host.run("kfctl", "status"), 120)
    port = operator.get("service", "outside")["spec"]["ports"][0]["port"]
    request = f"exec 3<>/dev/tcp/{operator.service_addresses}/{port}"
    operator.retry("the Service address responds", lambda: not host.run("timeout", "3", "bash", "-c", request), 60)
    assert len(json.loads(host.run("kfctl", "nodes", "-o", "json"))) == len(operator.hosts)


def test_an_interrupted_restore_under_a_new_name_and_address_resumes(
    operator: Operator, lab: Lab, tmp_path: Path
) -> None:
    lost, (worker,) = operator.first, operator.workers
    pod, new = checks.echo_pods(operator)[worker.name], lab.create("new1", operator.suite)
    restore = prepare_new_host(operator, new, back_up(lost, tmp_path), lost)
    operator.kubectl("create", "secret", "generic", "too-late", "--from-literal=word=lost")
    code, output = new.run_coded(*restore, "--yes", check=False, timeout=120)
    assert (code, "[OldControlPlane]" in output, "[VirtualIP-" in output) == (1, True, True), output

    lab.remove(lost)
    operator.control_planes[:] = [new]
    code, output = new.run_coded(*restore[:-1], "--yes", check=False, timeout=120)
    assert (code, f"--lost {lost.name}" in output) == (1, True), output
    code, output = new.run_coded(*restore, stdin=b"n\n", check=False, timeout=120)
    assert (code, "will be lost" in output, output.count("[y/N]")) == (1, True, 1), output
    assert not new.exists("/var/lib/kubefort/coordinator/kubefort.db")
    for moment in ("setting up the coordinator", "Restore etcd on new1"):
        with BackgroundCommand(new, *restore, "--yes") as interrupted:
            interrupted.wait_for(moment, 180)
    new.run("systemctl", "kill", "--signal=KILL", "kubefort-coordinator", "kubefort-agent")
    output = new.run(*restore, timeout=600)
    print(output)
    assert f"kfctl address reconnect {new.address}" in output
    worker.run("kfctl", "address", "reconnect", new.address, timeout=120)
    is_restored(operator)
    assert checks.echo_pods(operator)[worker.name] == pod, "the workload must keep running"
    assert "nothing was changed" in new.run(*restore)


def test_with_the_name_and_address_of_the_lost_host_the_worker_returns_by_itself(
    operator: Operator, lab: Lab, tmp_path: Path
) -> None:
    lost, (worker,) = operator.first, operator.workers
    pod, backup, address = checks.echo_pods(operator)[worker.name], back_up(lost, tmp_path), lost.address
    operator.kfctl("node", "label", worker.name, "after=backup")  # the worker's spec is now newer than the backup
    lab.remove(lost)
    new = lab.create(lost.name, operator.suite)
    lab.cut_power(new)
    lab.set_address(new, address)
    lab.restore_power(new, wait=True)
    operator.control_planes[:] = [new]
    print(new.run(*prepare_new_host(operator, new, backup, lost), "--yes", timeout=600))
    is_restored(operator)
    assert checks.echo_pods(operator)[worker.name] == pod, "the workload must keep running"


def test_on_another_network_the_restore_needs_new_addresses(operator: Operator, lab: Lab, tmp_path: Path) -> None:
    backup, new = back_up(operator.first, tmp_path), lab.create("far1", operator.suite)
    lost, (worker,) = operator.first, operator.workers
    lab.remove(lost)
    lab.cut_power(new, worker)
    lab.move(new, worker)
    lab.restore_power(new, worker, wait=True)
    operator.control_planes[:] = [new]
    operator.vip, operator.service_addresses = in_subnet_of(new, 250), in_subnet_of(new, 240)
    restore = [*prepare_new_host(operator, new, backup, lost), "--yes"]
    code, output = new.run_coded(*restore, check=False, timeout=120)
    assert (code, "pass --vip and --service-addresses" in output) == (1, True), output
    print(new.run(*restore, f"--vip={operator.vip}", f"--service-addresses={operator.service_addresses}", timeout=600))
    worker.run("kfctl", "address", "reconnect", new.address, timeout=120)
    is_restored(operator)
