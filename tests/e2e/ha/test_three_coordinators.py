"""`store: etcd`: a coordinator on each control-plane host, of which one leads. In order."""

from __future__ import annotations

import json
import time

import pytest

from tests.lab import Host, Lab
from tests.lab.artifacts import CURRENT
from tests.support.cluster import checks
from tests.support.cluster.background_command import Typed
from tests.support.cluster.operator import Operator

pytestmark = [pytest.mark.slow, pytest.mark.timeout(1800)]

DIRECTORY = "/var/lib/kubefort/coordinator"
FAIL_OVER_S = 15.0


@pytest.fixture(scope="module")
def operator(lab: Lab) -> Operator:
    operator = Operator.with_hosts(lab, "trixie", CURRENT, 3, 0)
    operator.settings["store"] = "etcd"
    operator.build_from_file()
    return operator


def serving(operator: Operator) -> list[Host]:
    return [host for host in operator.hosts if host.powered and host.run("ss", "-Hltn", "sport = :7444").strip()]


def all_heard(operator: Operator, at: Host) -> None:
    """A coordinator answers kfctl on that host, and the agent of every host that is on has found it."""

    def heard() -> set[str]:
        return {each["name"] for each in json.loads(at.run("kfctl", "nodes", "-o", "json")) if each["connected"]}

    operator.retry("a leader with all agents", lambda: heard() == {h.name for h in operator.hosts if h.powered}, 60)


def test_one_leads_and_kfctl_works_on_every_host(operator: Operator) -> None:
    for host in operator.hosts:
        all_heard(operator, host)
        assert host.exists(f"{DIRECTORY}/bundles/{operator.version}/manifest.json")
    assert len(serving(operator)) == 1
    operator.kfctl("etcd", "snapshot", "save", "first")


@pytest.mark.parametrize("fault", ["power", "freeze"])
def test_the_next_leader_goes_on_with_an_operation(operator: Operator, lab: Lab, fault: str) -> None:
    (leader,) = serving(operator)
    shell = next(host for host in operator.hosts if host != leader)
    before = [host.run("pgrep", "kube-scheduler") for host in operator.hosts]
    with Typed(shell, "kfctl", "restart", "kube-scheduler") as typed:
        typed.wait_for("Restart kube-scheduler of", 60)
        if fault == "power":
            lab.cut_power(leader)
        else:
            leader.run("systemctl", "kill", "--signal=STOP", "kubefort-coordinator")
        begin = time.monotonic()
        all_heard(operator, shell)
        took = time.monotonic() - begin
        print(f"fail-over after {fault}, until kfctl sees all agents at the next leader: {took:.1f} s")
        if fault == "power":
            lab.restore_power(leader)
        else:
            leader.run("systemctl", "kill", "--signal=CONT", "kubefort-coordinator")
        typed.succeed()
    checks.etcd_whole(operator)
    checks.api_servers_ready(operator)
    operator.retry("only the next one serves", lambda: len(now := serving(operator)) == 1 and now != [leader], 30)
    assert all(host.run("pgrep", "kube-scheduler") != pid for host, pid in zip(operator.hosts, before, strict=True))
    operator.kfctl("etcd", "snapshot", "verify", "first")
    assert took < FAIL_OVER_S


def test_back_to_one_and_to_three_again(operator: Operator) -> None:
    operator.kfctl("coordinator", "store", "sqlite", timeout=120)
    left = serving(operator)
    operator.retry("keys on one host", lambda: [h for h in operator.hosts if h.exists(f"{DIRECTORY}/pki")] == left, 60)
    operator.kfctl("coordinator", "store", "etcd", timeout=300)
    checks.nothing_to_change(operator)


def test_a_follower_that_is_left_alone_brings_etcd_back(operator: Operator, lab: Lab) -> None:
    left = next(host for host in operator.hosts if host not in serving(operator))
    lost = [host for host in operator.hosts if host != left]
    lab.cut_power(*lost)
    left.run("kfctl", "coordinator", "store", "sqlite", "--force", timeout=120)
    all_heard(operator, left)
    left.run("kfctl", "etcd", "restore", f"--from-host={left.name}", "--yes", timeout=300)
    operator.kubectl("create", "configmap", "after")
    lab.restore_power(*lost)
    all_heard(operator, left)
    checks.etcd_whole(operator, 300)
    assert serving(operator) == [left]
