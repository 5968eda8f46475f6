"""Five control-plane hosts, with kube-proxy in nftables mode and the CNI plugins of the bundle. Run in order."""

import json

import pytest

from tests.lab import Lab
from tests.lab.artifacts import CURRENT
from tests.support.cluster import blackout, checks
from tests.support.cluster.errors import fails
from tests.support.cluster.operator import Operator

pytestmark = pytest.mark.timeout(900)


@pytest.fixture(scope="module")
def operator(lab: Lab) -> Operator:
    operator = Operator.with_hosts(lab, "trixie", CURRENT, 5, 0)
    for host in operator.hosts:
        host.run("dpkg", "--purge", "containernetworking-plugins")
    operator.settings["kubeProxy"] = {"mode": "nftables"}
    operator.build_from_file()
    checks.deploy_echo(operator)
    return operator


def test_five_hosts_become_a_cluster(operator: Operator) -> None:
    checks.cluster_works(operator)


def test_two_are_lost_a_third_is_not_removed_and_both_return(operator: Operator, lab: Lab) -> None:
    """Lose the leader of etcd, and the holder of the virtual IP unless it runs the coordinator."""
    holder = checks.one_holder(operator)
    first, leader, third, _ = sorted(operator.hosts[1:], key=lambda host: host.name != holder)
    checks.lead_etcd(operator, leader)
    lab.cut_power(first, leader)
    write = (f"--server=https://{operator.vip}:6443", "--request-timeout=5s", "label", "service", checks.ECHO, "lost=2")
    operator.retry("a write through the virtual IP", lambda: operator.kubectl(*write, "--overwrite"), 90)

    fails(operator.first, "kfctl", "node", "remove", third.name, "--yes", says=("only 2 of 4 etcd members",))
    assert len(json.loads(checks.etcdctl(operator, "member", "list", "-w", "json"))["members"]) == 5
    assert not operator.get("node", third.name)["spec"].get("unschedulable")

    lab.restore_power(first, leader, wait=True)
    blackout.heartbeats(operator)
    checks.cluster_works(operator)
    assert operator.get("service", checks.ECHO)["metadata"]["labels"]["lost"] == "2"
    checks.nothing_to_change(operator)
