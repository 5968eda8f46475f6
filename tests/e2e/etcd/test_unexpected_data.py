"""etcd comes back with older data. Each way out that `kfctl doctor` offers leads to a healthy cluster. Run in order."""

import json
import time

import pytest

from tests.lab import Lab
from tests.lab.artifacts import CURRENT
from tests.support.cluster import checks
from tests.support.cluster.operator import Operator
from tests.support.kfctl.fixes import commands

pytestmark = pytest.mark.timeout(900)

MEMBER, OLDER = "/var/lib/etcd/member", "/var/older-member"
MARKER_S = 20.0
"""Longer than the coordinator takes to renew its marker in etcd."""
TIMEOUT_S = 180.0


@pytest.fixture(scope="module")
def operator(lab: Lab) -> Operator:
    operator = Operator.with_hosts(lab, "trixie", CURRENT, 1, 0, with_vip=False)
    operator.build()
    time.sleep(MARKER_S)
    operator.first.run("sh", "-ec", f"pkill -STOP -x etcd; cp -a {MEMBER} {OLDER}; pkill -CONT -x etcd")
    operator.kubectl("create", "configmap", "newer")
    operator.kfctl("etcd", "snapshot", "save", "good")
    return operator


def come_back_older(operator: Operator) -> str:
    """Swap etcd's data during a power cut, and return the commands that `doctor` then offers."""
    host, offers = operator.first, list[str]()
    time.sleep(MARKER_S)
    host.run("sh", "-ec", f"pkill -STOP -x etcd; rm -r {MEMBER}; cp -a {OLDER} {MEMBER}; sync")
    operator.lab.cut_power()
    operator.lab.restore_power()

    def reported() -> bool:
        found = json.loads(host.run("sh", "-c", "kfctl doctor -o json 2>/dev/null || true", timeout=120))
        offers.extend("\n".join(commands(each, "run")) for each in found if each["reason"] == "EtcdDataUnexpected")
        return bool(offers)

    operator.retry("doctor reports the older data", reported, TIMEOUT_S)
    assert host.run_coded("kfctl", "status", check=False)[0] == 1
    assert host.run_coded("kfctl", "etcd", "snapshot", "save", check=False)[0] != 0
    return offers[0]


def assert_healthy(operator: Operator, *, has_newer: bool) -> None:
    checks.nodes_ready(operator)
    assert bool(operator.kubectl("get", "configmap", "newer", "--ignore-not-found")) == has_newer
    operator.kfctl("etcd", "snapshot", "save")
    operator.retry("kfctl status is healthy", lambda: operator.first.run("kfctl", "status"), TIMEOUT_S)


def test_a_restore_brings_back_the_newer_data(operator: Operator) -> None:
    assert "kfctl restore --snapshot good --discard-current-data" in come_back_older(operator)
    operator.kfctl("restore", "--snapshot=good", "--discard-current-data", "--yes")
    assert_healthy(operator, has_newer=True)


def test_the_older_data_can_be_accepted(operator: Operator) -> None:
    assert "kfctl accept-data --etcd" in come_back_older(operator)
    operator.kfctl("accept-data", "--etcd", "--yes")
    assert_healthy(operator, has_newer=False)
