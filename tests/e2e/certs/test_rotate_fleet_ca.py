"""Rotate the fleet CA twice: with every host, then without a worker that is readmitted afterwards."""

import json

import pytest

from tests.lab import Lab
from tests.lab.artifacts import CURRENT
from tests.support.cluster import checks
from tests.support.cluster.operator import JOIN, Operator

pytestmark = pytest.mark.timeout(900)

CA = "/var/lib/kubefort/identity/ca.crt"


def test_fleet_ca_is_rotated_and_a_host_that_missed_it_is_readmitted(lab: Lab) -> None:
    operator = Operator.with_hosts(lab, "trixie", CURRENT, 1, 1)
    operator.build_from_file()
    first, worker = operator.hosts
    original = worker.read(CA)

    print(first.run("kfctl", "certs", "rotate", "fleet-ca", "--yes", timeout=120))
    assert first.read(CA) == worker.read(CA) != original
    assert worker.read(CA).count("BEGIN CERTIFICATE") == 1

    worker.run("systemctl", "stop", "kubefort-agent")
    code, output = first.run_coded("kfctl", "certs", "rotate", "fleet-ca", "--yes", "--timeout=22s", check=False)
    print(output)
    assert code != 0
    assert worker.name in output
    first.run("systemctl", "kill", "--signal=KILL", "kubefort-coordinator")
    first.run("systemctl", "restart", "kubefort-coordinator")
    first.run("kfctl", "node", "revoke", worker.name, "--yes")
    operator.retry("the rotation finishes", lambda: first.read(CA).count("BEGIN CERTIFICATE") == 1, 60)
    assert first.read(CA) != worker.read(CA)

    command = JOIN.search(first.run("kfctl", "node", "readmit", worker.name))
    assert command is not None
    print(worker.run(*command[0].split(), timeout=120))
    assert first.read(CA) == worker.read(CA)
    checks.nothing_to_change(operator)
    assert all(each["connected"] for each in json.loads(first.run("kfctl", "nodes", "-o", "json")))
    print(first.run("kfctl", "certs", "list"), first.run("kfctl", "operation", "list"))
