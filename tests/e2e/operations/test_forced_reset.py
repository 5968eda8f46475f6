"""Revoke, readmit and forcibly reset real hosts. The tests run in order."""

import pytest

from tests.lab import Lab
from tests.lab.artifacts import CURRENT
from tests.support.cluster import checks
from tests.support.cluster.operator import Operator

pytestmark = pytest.mark.timeout(1200)


@pytest.fixture(scope="module")
def operator(lab: Lab) -> Operator:
    operator = Operator.with_hosts(lab, "trixie", CURRENT, 1, 1)
    operator.build()
    return operator


def test_revoked_worker_needs_a_bound_token(operator: Operator) -> None:
    (worker,) = operator.workers
    operator.kfctl("node", "revoke", worker.name, "--yes")
    assert worker.run_coded(*operator.token(), check=False)[0] != 0
    worker.run(*operator.token("worker", f"--host={worker.name}"), timeout=120)
    checks.healthy(operator)


def test_worker_cleans_up_and_joins_again_right_after_a_forced_reset(operator: Operator) -> None:
    (worker,) = operator.workers
    worker.write("/var/lib/kubelet/pods/old", "")
    print(operator.first.run("kfctl", "node", "remove", worker.name, "--no-drain", "--yes", "--force"))
    print(worker.run(*operator.token(), timeout=300))
    worker.run("test", "!", "-e", "/var/lib/kubelet/pods/old")
    checks.nodes_ready(operator)


def test_forced_reset_of_the_local_host_returns_when_it_is_clean(operator: Operator) -> None:
    for host in (*operator.workers, operator.first):
        print(operator.first.run("kfctl", "node", "remove", host.name, "--no-drain", "--yes", "--force", timeout=300))
    operator.first.run("test", "!", "-e", "/etc/kubernetes/admin.conf")
    operator.first.run("test", "!", "-e", "/var/lib/kubefort/identity")
