"""A setting stops most etcd members, and so all three coordinators. Follow only what `kfctl doctor` names."""

import json
from typing import Any

import pytest

from tests.lab import Host, Lab
from tests.lab.artifacts import CURRENT
from tests.support.cluster import checks
from tests.support.cluster.operator import Operator

pytestmark = pytest.mark.timeout(1500)

LOGS = "/var/lib/etcd/logs"
EDITOR = "/root/editor"
REPLICA = "/var/lib/kubefort/coordinator/replica.db"


def wait_for_fix(operator: Operator, host: Host, *command: str) -> Any:
    """Return the fix of a lost quorum that runs exactly this command."""
    named: list[Any] = []

    def is_named() -> bool:
        found = json.loads(host.run("sh", "-c", "kfctl doctor -o json 2>/dev/null || true", timeout=120))
        print(json.dumps(found, indent=1))
        fixes = [fix for each in found if each["reason"] == "EtcdQuorumLost" for fix in each["fixes"]]
        named.extend(fix for fix in fixes if fix["arguments"] == [*command])
        return bool(named)

    operator.retry(f"doctor names `{' '.join(command)}`", is_named, 180)
    return named[0]


def test_doctor_leads_back_to_three_coordinators(lab: Lab) -> None:
    operator = Operator.with_hosts(lab, "trixie", CURRENT, 3, 0)
    operator.build_from_file()
    take_over = ("kfctl", "coordinator", "take-over")
    for host in operator.hosts:
        host.run("mkdir", LOGS)
    # A rollout stops at the first member that fails, so only a setting that works at first can reach most of them.
    operator.change({"components": {"etcd": {"extraArgs": {"log-outputs": f"stderr,{LOGS}/etcd.log"}}}})
    operator.kubectl("create", "configmap", "kept")
    token = json.loads(operator.kfctl("token", "create", "-o", "json"))["token"].split(".")[0]
    assert operator.first.run_coded(*take_over, "--without=cp2,cp3", "--yes", check=False)[0] == 1, "one leads"

    for host in operator.hosts[1:]:
        host.run("sh", "-ec", f"rm -r {LOGS}; pkill -KILL -x etcd")
    operator.retry("no coordinator leads", lambda: not operator.leaders(), 60)
    fix = wait_for_fix(operator, operator.hosts[1], *take_over)
    assert (fix["kind"], fix["destructive"]) == ("run", False)
    chosen = next(host for host in operator.hosts if host.name == fix["host"])
    print(chosen.run(*take_over, "--yes", timeout=300))
    assert operator.leaders() == [chosen]

    fix = wait_for_fix(operator, chosen, "kfctl", "config", "edit")
    chosen.write(EDITOR, f'#!/bin/sh\nsed -i "s|,{LOGS}/etcd.log||" "$1"\n')
    chosen.run("chmod", "+x", EDITOR)
    print(chosen.run(*fix["arguments"], "--yes", env={"EDITOR": EDITOR}, timeout=600))

    operator.retry("three coordinators", lambda: all(host.exists(REPLICA) for host in operator.hosts), 300)
    operator.wait_for_coordinators()
    checks.etcd_healthy(operator)
    operator.retry("doctor finds no error", lambda: operator.kfctl("doctor"), 180)
    assert len(operator.leaders()) == 1
    assert operator.kubectl("get", "configmap", "kept", "--ignore-not-found")
    assert token in operator.kfctl("token", "list")
