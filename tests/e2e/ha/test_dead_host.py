"""With the defaults, no single host matters: not to DNS, a Service, kfctl, a join or a rollout. Run in order."""

import json
from typing import Any

import pytest

from tests.lab import Host, Lab, bundle
from tests.lab.artifacts import CURRENT, PREVIOUS_MINOR
from tests.support.cluster import dead_host, services
from tests.support.cluster.background_command import BackgroundCommand
from tests.support.cluster.operator import Operator
from tests.support.kfctl.fixes import commands

pytestmark = pytest.mark.timeout(900)

DIRECTORY = "/var/lib/kubefort/coordinator"
BUDGET = ("poddisruptionbudgets", "--namespace=kube-system")


@pytest.fixture(scope="module")
def operator(lab: Lab) -> Operator:
    operator = Operator.with_hosts(lab, "trixie", CURRENT, 3, 1)
    services.configure(operator, 10)
    operator.build_from_file()
    dead_host.deploy(operator)
    return operator


def findings(host: Host) -> list[Any]:
    found: list[Any] = json.loads(host.run("sh", "-c", "kfctl doctor -o json 2>/dev/null || true"))
    print(json.dumps(found, indent=1))
    return found


def test_doctor_finds_no_single_point_of_failure(operator: Operator) -> None:
    services.apply(operator, services.deployment("pinned", replicas=2, node="w1"))
    operator.kubectl("rollout", "status", "deployment/pinned", timeout=120)
    found = {each["reason"]: each for each in findings(operator.hosts[2])}
    assert not {"DNSOnOneHost", "EndpointOnOneHost", "SingleCoordinator"} & found.keys()
    assert [each["status"]["disruptionsAllowed"] for each in operator.get(*BUDGET)["items"]] == [1]


def test_services_leave_a_dead_worker_but_keep_their_last_endpoints(operator: Operator) -> None:
    (worker,) = operator.workers
    services.apply(operator, services.service("pinned", type="ClusterIP", selector={"app": "pinned"}))
    assert dead_host.cut(operator, worker).gap_s < 20, "Kubernetes alone takes 40 s or more"
    assert dead_host.removals(operator) == [worker.name]
    assert dead_host.ready_nodes(operator, "--selector=app=pinned") == [worker.name] * 2
    assert findings(operator.first)[0]["hosts"] == [worker.name]
    operator.kubectl("delete", "deployment,service", "pinned", "--wait=false")
    dead_host.restore(operator, worker)


def test_dns_is_spread_over_racks_without_a_failed_lookup(operator: Operator) -> None:
    shared = dead_host.dns_nodes(operator)
    with dead_host.Clients(operator, operator.workers[0]) as clients:
        before = clients.gaps(0.0)
        for host in operator.hosts:
            operator.kubectl("label", "node", host.name, f"topology.kubernetes.io/zone={'ab'[host.name in shared]}")
        moved = lambda: len(now := dead_host.dns_nodes(operator)) == 2 and len({*now} & {*shared}) == 1  # noqa: E731
        operator.retry("one CoreDNS pod moves to the other rack", moved, 150)
        assert clients.gaps(0.0)["dns"] == before["dns"]


def test_what_a_follower_was_given_survives_the_leader(operator: Operator, lab: Lab) -> None:
    (leader,) = operator.leaders()
    shell = next(host for host in reversed(operator.control_planes) if host != leader)
    shell.put(bundle.ensure(PREVIOUS_MINOR), "/root/other")
    assert "Warning" not in shell.run("sh", "-c", "kfctl bundle add /root/other 2>&1", timeout=400)
    assert not leader.run("find", f"{DIRECTORY}/uploads", "-type", "f")
    shell.run("kfctl", "backup", "/root/backup.tar", env={"KUBEFORT_PASSPHRASE": "a long passphrase"}, timeout=180)
    assert not {"BackupMissing", "BackupOutdated"} & {each["reason"] for each in findings(shell)}

    shell.write("/root/gate", '#!/bin/sh\nkubectl get configmap "$1"\n', 0o755)
    with BackgroundCommand(shell, "kfctl", "restart", "kube-scheduler", "--gate-command=/root/gate open") as rollout:
        rollout.wait_for("the health gate command to succeed", 120)
        shell.run("rm", "-r", "/root/gate", "/root/other")
        leader.run("systemctl", "restart", "kubefort-coordinator")
        operator.retry("another coordinator leads", lambda: operator.leaders() not in ([], [leader]), 60)
        operator.kubectl("create", "configmap", "open")
        rollout.succeed()
    assert PREVIOUS_MINOR in shell.run("kfctl", "bundle", "list")


def test_a_join_command_works_while_its_first_host_is_off(operator: Operator, lab: Lab) -> None:
    """The command has the addresses that `kfctl init` prints before the other control-plane hosts exist."""
    (new,) = lab.create_all({"w2": "trixie"})
    operator.install_on(new)
    command = operator.token()
    assert {*command[2].split(",")} == {host.address for host in operator.control_planes}
    command[2] = f"{operator.first.address},{operator.vip}"
    operator.first.cut_power()
    new.run(*command, timeout=400)
    operator.workers.append(new)


def test_doctor_names_two_dead_hosts_and_suggests_power_first(operator: Operator, lab: Lab) -> None:
    first, second, third = operator.control_planes
    second.cut_power()
    operator.retry("no coordinator leads", lambda: not operator.leaders(), 60)
    found = findings(third)
    assert (found[0]["reason"], found[0]["hosts"]) == ("HostUnreachable", ["cp1", "cp2"])
    todo = [(fix["kind"], fix["destructive"]) for fix in found[0]["fixes"]]
    assert todo == [("power-on", False), ("power-on", False), ("run", True)], "a restore is the last resort"
    assert not [line for each in found[1:] for line in commands(each) if "restore" in line or "defrag" in line]
    lab.restore_power(first, second)
    operator.retry("kfctl status is healthy", lambda: third.run("kfctl", "status"), 300)


def test_the_last_control_plane_host_gets_the_coordinator(operator: Operator) -> None:
    for _ in range(2):
        (leader,) = operator.leaders()
        operator.control_planes.remove(leader)
        operator.kfctl("node", "remove", leader.name, "--force", "--yes", timeout=400)
        operator.retry("its keys are deleted", lambda host=leader: not host.exists(f"{DIRECTORY}/pki"), 120)
        assert leader.name == "cp1" or not leader.exists("/etc/kubefort/kfctl.json")
    assert operator.leaders() == [operator.first]
    assert operator.first.exists(f"{DIRECTORY}/kubefort.db")
    operator.retry("kfctl status is healthy", lambda: operator.first.run("kfctl", "status"), 180)
