"""Crash the coordinator at every journal entry of a bootstrap or join, and the agent at every resource.

The process gets SIGKILL before and after each step. The operation must resume each time and yield a healthy cluster.
"""

import pytest

from tests.lab import Lab, bundle
from tests.lab.artifacts import CURRENT
from tests.support.cluster import checks
from tests.support.cluster.crash_injection import (
    around,
    crashes,
    crashing,
    crashing_around_every_resource,
    journal_entries,
)
from tests.support.cluster.operator import BUNDLE, CLUSTER_FILE, Operator
from tests.support.cluster.retry import bootstrap, rejoin, reset, run_until_success

pytestmark = pytest.mark.timeout(1800)
VERSION = CURRENT


@pytest.fixture(scope="module")
def operator(lab: Lab) -> Operator:
    operator = Operator.with_hosts(lab, "trixie", VERSION, 2, 1, with_vip=False)
    operator.settings["etcdSnapshots"] = {"intervalHours": 0}  # a scheduled snapshot would add journal entries
    operator.install()
    operator.first.put(bundle.ensure(VERSION), BUNDLE)
    operator.first.write(CLUSTER_FILE, operator.cluster_file())
    return operator


def test_bootstrap_survives_coordinator_crash_at_every_journal_entry(operator: Operator) -> None:
    with crashing(operator.first, "kubefort-coordinator"):
        bootstrap(operator)
        assert crashes(operator.first, "kubefort-coordinator") == around(journal_entries(operator, "bootstrap"))
    checks.healthy(operator)


def test_concurrent_joins_survive_coordinator_crash_at_every_journal_entry(operator: Operator) -> None:
    reset(operator, operator.hosts[:0:-1])
    with crashing(operator.first, "kubefort-coordinator"):
        rejoin(operator)
        # There can be more: a join that crashes before its first entry leaves its ID to the other host's join.
        assert around(journal_entries(operator, "join")) - crashes(operator.first, "kubefort-coordinator") == set()
    checks.healthy(operator)


@pytest.mark.parametrize("name", ["w1", "cp2"])
def test_join_survives_agent_crash_at_every_resource(operator: Operator, lab: Lab, name: str) -> None:
    host = lab.host(name)
    reset(operator, [host])
    with crashing_around_every_resource(host):
        run_until_success(host, operator.token(operator.role(host)))
    checks.healthy(operator)


def test_bootstrap_survives_agent_crash_at_every_resource(operator: Operator) -> None:
    reset(operator, operator.hosts[::-1])
    with crashing_around_every_resource(operator.first):
        bootstrap(operator)
    checks.healthy(operator)
