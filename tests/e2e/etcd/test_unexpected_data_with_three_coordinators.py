"""All of etcd comes back older, and with it the coordinators' state. Follow docs/recovery/unexpected-data.md."""

import json
import time

import pytest

from tests.lab import Lab, each
from tests.lab.artifacts import CURRENT
from tests.support.cluster import checks
from tests.support.cluster.operator import Operator
from tests.support.kfctl.fixes import commands

pytestmark = pytest.mark.timeout(1800)

MEMBER, OLDER = "/var/lib/etcd/member", "/var/older-member"
MARKER_S = 20.0
"""Longer than the coordinator takes to renew its marker in etcd."""
DOCTOR = ("sh", "-c", "kfctl doctor -o json 2>/dev/null || true")


def test_doctor_leads_back_to_the_newer_data(lab: Lab) -> None:
    operator = Operator.with_hosts(lab, "trixie", CURRENT, 3, 0)
    operator.build_from_file()
    host = operator.first

    def everywhere(script: str) -> None:
        each(lambda one: one.run("sh", "-ec", script), operator.hosts)

    time.sleep(MARKER_S)
    everywhere("pkill -STOP -x etcd")
    everywhere(f"cp -a {MEMBER} {OLDER}")
    everywhere("pkill -CONT -x etcd")
    operator.retry("a write", lambda: operator.kubectl("create", "configmap", "newer"), 60)
    operator.retry("a snapshot", lambda: operator.kfctl("etcd", "snapshot", "save", "good"), 120)
    time.sleep(MARKER_S)
    everywhere("pkill -STOP -x etcd")
    everywhere(f"rm -r {MEMBER}; cp -a {OLDER} {MEMBER}; sync")
    lab.cut_power()
    lab.restore_power()
    checks.api_servers_ready(operator, 180)

    def offers(command: str) -> bool:
        found = json.loads(host.run(*DOCTOR, timeout=120))
        print(json.dumps(found, indent=1))
        return any(command in line for finding in found for line in (json.dumps(finding), *commands(finding)))

    operator.retry("doctor offers to take over", lambda: offers("kfctl coordinator take-over"), 120)
    assert operator.leaders() == []
    assert host.run_coded("kfctl", "status", check=False)[0] != 0
    fixes = [fix for finding in json.loads(host.run(*DOCTOR, timeout=120)) for fix in finding["fixes"]]
    fix = next(fix for fix in fixes if "take-over" in fix["arguments"])
    host = next(one for one in operator.hosts if one.name == fix["host"])
    operator.control_planes.sort(key=lambda one: one != host)  # kfctl runs on the first
    print(host.run(*fix["arguments"], "--yes", timeout=400))
    operator.retry(f"only {host.name} leads", lambda: operator.leaders() == [host], 60)  # it may be returning to etcd
    operator.retry(
        "doctor offers the snapshot", lambda: offers("kfctl restore --snapshot good --discard-current-data"), 120
    )
    assert host.run_coded("kfctl", "etcd", "snapshot", "save", check=False)[0] != 0
    operator.kfctl("restore", "--snapshot=good", "--discard-current-data", "--yes")
    # Until one succeeds, status reports the one that was refused. The coordinators may be electing a leader.
    operator.retry("a snapshot", lambda: operator.kfctl("etcd", "snapshot", "save"), 120)
    operator.wait_for_coordinators()
    checks.nodes_ready(operator)
    assert operator.kubectl("get", "configmap", "newer", "--ignore-not-found")
