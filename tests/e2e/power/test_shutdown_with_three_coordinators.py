"""`kfctl shutdown` with three coordinators and a control plane in systemd units, with and without an etcd quorum."""

import pytest

from tests.lab import Lab, each
from tests.lab.artifacts import CURRENT
from tests.support.cluster import blackout, checks
from tests.support.cluster.operator import Operator

pytestmark = pytest.mark.timeout(900)


@pytest.fixture(scope="module")
def operator(lab: Lab) -> Operator:
    operator = Operator.with_hosts(lab, "trixie", CURRENT, 3, 0)
    operator.settings["components"] = {name: {"runMode": "systemd"} for name in ("etcd", "kube-apiserver")}
    operator.build_from_file()
    return operator


def wait_for_leader(operator: Operator) -> None:
    operator.retry("kfctl works on every host", lambda: all(host.run("kfctl", "nodes") for host in operator.hosts), 120)


def everything_returns(operator: Operator) -> None:
    operator.lab.restore_power(wait=True)
    blackout.heartbeats(operator)
    checks.etcd_healthy(operator)
    wait_for_leader(operator)
    operator.retry("the cluster is healthy", lambda: operator.first.run("kfctl", "status"), 180)


def test_a_follower_s_host_can_shut_the_cluster_down(operator: Operator) -> None:
    wait_for_leader(operator)
    follower = next(host for host in operator.hosts if not host.run("ss", "-Hltn", "sport = :7444").strip())
    print(output := follower.run("kfctl", "shutdown", "--yes", "--deadline=3m", timeout=180))
    each(lambda host: host.wait_off(90), operator.hosts)
    everything_returns(operator)
    assert "warning" not in output
    assert "before-shutdown-" in operator.kfctl("etcd", "snapshot", "list")


def test_the_last_host_stops_without_a_quorum(operator: Operator) -> None:
    operator.lab.cut_power(*operator.hosts[1:])
    output = operator.kfctl("shutdown", "--yes", "--deadline=80s", timeout=90)
    operator.first.wait_off(30)
    everything_returns(operator)
    assert "may still be running: cp2, cp3\n" in output
    assert "by the deadline" not in output
