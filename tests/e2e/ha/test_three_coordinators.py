"""By default, each control-plane host runs a coordinator and one is the leader. The tests run in order."""

import json
import time
from pathlib import Path
from typing import Any

import pytest
from kubefort import __version__

from tests.lab import Host, Lab
from tests.lab.artifacts import CURRENT
from tests.support.cluster import checks, full_etcd
from tests.support.cluster.background_command import BackgroundCommand
from tests.support.cluster.operator import Operator
from tests.support.cluster.releases import release
from tests.support.paths import REPOSITORY

pytestmark = pytest.mark.timeout(1800)

DIRECTORY = "/var/lib/kubefort/coordinator"
FAIL_OVER_S = 15.0


@pytest.fixture(scope="module")
def operator(lab: Lab) -> Operator:
    operator = Operator.with_hosts(lab, "trixie", CURRENT, 3, 0)
    operator.settings["components"] = full_etcd.SMALL_QUOTA
    operator.build_from_file()
    return operator


def wait_for_agents(operator: Operator, at: Host) -> None:
    """Wait until kfctl on host `at` reaches a coordinator to which all powered-on hosts are connected."""

    def connected() -> set[str]:
        return {each["name"] for each in json.loads(at.run("kfctl", "nodes", "-o", "json")) if each["connected"]}

    operator.retry("a leader with all agents", lambda: connected() == {h.name for h in operator.hosts if h.powered}, 60)


def test_one_coordinator_leads_and_kfctl_works_on_every_host(operator: Operator) -> None:
    for host in operator.hosts:
        wait_for_agents(operator, host)
        assert host.exists(f"{DIRECTORY}/bundles/{operator.version}/manifest.json")
    assert len(operator.leaders()) == 1
    operator.kfctl("etcd", "snapshot", "save", "first")


@pytest.mark.parametrize("fault", ["power", "freeze"])
def test_new_leader_resumes_operation(operator: Operator, lab: Lab, fault: str) -> None:
    (leader,) = operator.leaders()
    shell = next(host for host in operator.hosts if host != leader)
    before = [host.run("pgrep", "kube-scheduler") for host in operator.hosts]
    with BackgroundCommand(shell, "kfctl", "restart", "kube-scheduler") as background:
        background.wait_for("Restart kube-scheduler on", 60)
        if fault == "power":
            lab.cut_power(leader)
        else:
            leader.run("systemctl", "kill", "--signal=STOP", "kubefort-coordinator")
        begin = time.monotonic()
        wait_for_agents(operator, shell)
        took = time.monotonic() - begin
        print(f"failover after {fault}, until all agents are connected to the new leader: {took:.1f} s")
        if fault == "power":
            lab.restore_power(leader)
        else:
            leader.run("systemctl", "kill", "--signal=CONT", "kubefort-coordinator")
        background.succeed()
    checks.etcd_healthy(operator)
    checks.api_servers_ready(operator)
    operator.retry("only the new leader serves", lambda: len(now := operator.leaders()) == 1 and now != [leader], 30)
    assert all(host.run("pgrep", "kube-scheduler") != pid for host, pid in zip(operator.hosts, before, strict=True))
    operator.kfctl("etcd", "snapshot", "verify", "first")
    assert took < FAIL_OVER_S


def test_fleet_ca_rotation_survives_a_failover_at_each_step(operator: Operator) -> None:
    """Root's kfctl.json on the other two hosts is not used between the steps, and must work afterwards."""
    ca, shell = "/var/lib/kubefort/identity/ca.crt", operator.hosts[1]
    for host in operator.hosts:
        wait_for_agents(operator, host)
    before = shell.read(ca)
    for step in ("use", "drop"):
        shell.run("kfctl", "certs", "rotate", "fleet-ca", f"--until={step}", "--yes", timeout=120)
        (leader,) = operator.leaders()
        leader.run("systemctl", "stop", "kubefort-coordinator")
        wait_for_agents(operator, shell)
        leader.run("systemctl", "start", "kubefort-coordinator")
    (after,) = {host.read(ca) for host in operator.hosts}
    assert before not in after
    for host in operator.hosts:
        wait_for_agents(operator, host)


def test_store_switches_to_sqlite_and_back_to_etcd(operator: Operator) -> None:
    operator.change({"store": "sqlite"}, timeout=120)
    remaining = operator.leaders()
    operator.retry(
        "keys on one host", lambda: [h for h in operator.hosts if h.exists(f"{DIRECTORY}/pki")] == remaining, 60
    )
    operator.change({"store": "etcd"}, timeout=300)
    checks.nothing_to_change(operator)


def three_coordinators(operator: Operator) -> bool:
    """Return whether every host has a copy of the state in etcd, and one of them leads."""
    copies = all(host.exists(f"{DIRECTORY}/replica.db") and host.exists(f"{DIRECTORY}/pki") for host in operator.hosts)
    return copies and len(operator.leaders()) == 1


def test_full_etcd_is_freed_without_a_leader(operator: Operator) -> None:
    (leader,) = operator.leaders()
    full_etcd.fill(leader)
    leader.run("systemctl", "restart", "kubefort-coordinator")  # a full etcd grants no new lease
    operator.retry("etcd has space again", lambda: full_etcd.freed(operator.first), 300)
    operator.retry("a write", lambda: operator.kubectl("create", "configmap", "after-that") != "", 60)
    operator.retry("three coordinators", lambda: three_coordinators(operator), 60)
    checks.etcd_healthy(operator)


def doctor(host: Host) -> list[dict[str, Any]]:
    """Return the findings of `kfctl doctor` in a cluster whose hosts all run, so that none may be said to be off."""
    output = host.run("sh", "-c", "kfctl doctor -o json 2>/dev/null || true", timeout=120)
    problems: list[dict[str, Any]] = json.loads(output)
    print(f"doctor on {host.name}: {[(problem['reason'], problem['message']) for problem in problems]}")
    for problem in problems:
        assert problem["reason"] != "HostUnreachable", problem
        assert all(fix["kind"] != "power-on" for fix in problem["fixes"]), problem
    return problems


def fill_until_no_coordinator_can_free_space(operator: Operator) -> None:
    """Fill etcd with custom resources, and again if the coordinators can free space by defragmenting it."""

    def have_given_up() -> bool:
        journals = [host.run("journalctl", "-u", "kubefort-coordinator") for host in operator.hosts]
        return any("etcd is still full" in journal for journal in journals)

    while not have_given_up():
        full_etcd.fill_with_custom_resources(operator)
        for leader in operator.leaders():
            leader.run("systemctl", "restart", "kubefort-coordinator")  # a full etcd grants no new lease
        operator.retry("the coordinators' attempt", lambda: have_given_up() or operator.leaders(), 200, interval=3)


def test_doctor_leads_out_of_an_etcd_full_of_custom_resources(operator: Operator) -> None:
    first, second, third = operator.hosts
    fill_until_no_coordinator_can_free_space(operator)
    (finding,) = doctor(second)
    print(finding)
    assert (finding["reason"], operator.leaders()) == ("EtcdFull", [])
    assert finding["detail"].startswith("the largest kinds are example.com/widgets (")
    (fix,) = finding["fixes"]
    command = fix["arguments"]
    assert command == ["kfctl", "etcd", "defrag", "--quota", "96Mi"]
    assert second.run_coded(*command[:-1], "9Gi", check=False)[0] != 0
    print(second.run(*command, "--dry-run"))
    assert operator.leaders() == []

    members_down = 0
    began = time.monotonic()
    with BackgroundCommand(first, *command) as on_first, BackgroundCommand(second, *command) as on_second:
        try:
            with BackgroundCommand(third, "sh", "-c", _count_members_down(operator)) as watch:
                while (on_first.running or on_second.running) and time.monotonic() - began < 420:
                    doctor(third)
                members_down = max(map(int, watch.output.split()))
            on_first.succeed(1)
            on_second.succeed(1)
        finally:
            print(f"after {time.monotonic() - began:.0f} s:", on_first.output, on_second.output, sep="\n---\n")
    assert members_down == 1

    operator.kubectl("delete", "--raw", "/apis/example.com/v1/namespaces/default/widgets", timeout=180)
    operator.retry("three coordinators", lambda: three_coordinators(operator), 180)
    operator.kfctl("etcd", "defrag")
    operator.kubectl("create", "configmap", "after-the-widgets")
    assert str(96 << 20) in operator.kfctl("config", "view")
    assert "example.com/widgets" in operator.kfctl("events")
    for host in operator.hosts:
        assert f"--quota-backend-bytes={96 << 20}" in host.run("pgrep", "-ax", "etcd")
    operator.retry("no errors", lambda: all(problem["severity"] != "error" for problem in doctor(third)), 120)


def test_single_coordinator_leads_out_of_an_etcd_full_of_custom_resources(operator: Operator) -> None:
    operator.change({"store": "sqlite"}, timeout=120)
    full_etcd.fill_with_custom_resources(operator)
    (finding,) = [problem for problem in doctor(operator.first) if problem["reason"] == "EtcdFull"]
    assert finding["detail"].startswith("the largest kinds are example.com/widgets (")
    (fix,) = finding["fixes"]
    operator.kfctl(*fix["arguments"][1:], timeout=420)
    operator.kubectl("delete", "--raw", "/apis/example.com/v1/namespaces/default/widgets", timeout=180)
    operator.kfctl("etcd", "defrag")
    operator.change({"store": "etcd"}, timeout=300)


def _count_members_down(operator: Operator) -> str:
    """Return a script that keeps printing how many etcd members refuse connections."""
    probes = [
        f"timeout 2 bash -c '</dev/tcp/{host.address}/2379' 2>/dev/null; [ $? = 1 ] && n=$((n+1))"
        for host in operator.hosts
    ]
    return f"while sleep 0.3; do n=0; {'; '.join(probes)}; echo $n; done"


def test_restore_of_a_healthy_etcd_keeps_the_coordinator_state(operator: Operator) -> None:
    shell = operator.hosts[-1]
    wait_for_agents(operator, shell)
    token = json.loads(shell.run("kfctl", "token", "create", "-o", "json"))["token"].split(".")[0]
    shell.run("kfctl", "etcd", "snapshot", "save", "with-token", timeout=120)
    assert token in shell.run("kfctl", "token", "list")
    shell.run("kfctl", "token", "delete", token)
    print(shell.run("kfctl", "restore", "--snapshot=with-token", "--discard-current-data", "--yes", timeout=400))
    operator.retry("three coordinators", lambda: three_coordinators(operator), 15)
    assert token not in shell.run("kfctl", "token", "list")


def test_last_remaining_follower_restores_etcd(operator: Operator, lab: Lab) -> None:
    remaining = next(host for host in reversed(operator.hosts) if host not in operator.leaders())
    lost = [host for host in operator.hosts if host != remaining]
    lab.cut_power(*lost)
    assert "with-token" in remaining.run("kfctl", "etcd", "snapshot", "list")
    print(remaining.run("kfctl", "restore", *(f"--lost={host.name}" for host in lost), "--yes", timeout=400))
    lab.restore_power(*lost)
    wait_for_agents(operator, remaining)

    # This comes first, because the lost hosts briefly run their old etcd, which looks healthy.
    operator.retry("three coordinators", lambda: three_coordinators(operator), 480)
    checks.etcd_healthy(operator)
    checks.api_servers_ready(operator)
    operator.kubectl("create", "configmap", "after")


def test_self_upgrade_ends_with_three_coordinators(operator: Operator, tmp_path: Path) -> None:
    version, (leader,) = f"{__version__}+new", operator.leaders()
    wait_for_agents(operator, leader)
    leader.put(release(tmp_path, version).parent, "/root/new")
    leader.put(REPOSITORY / "dist", "/root/former")
    print(leader.run("kfctl", "self-upgrade", version, "--packages=/root/new", "--packages=/root/former", timeout=900))
    operator.retry("three coordinators", lambda: three_coordinators(operator), 15)
    for host in operator.hosts:
        assert host.run("dpkg-query", "--show", "--showformat=${Version}", "kubefort") == version
