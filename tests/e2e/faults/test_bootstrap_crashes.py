"""The coordinator dies at every journal entry of a bootstrap and of joins, the agent around every resource.

Before and after each, by SIGKILL; what was under way goes on each time, and the cluster is the same whole one.
"""

from __future__ import annotations

import pytest

from tests.lab import Lab, bundle
from tests.lab.artifacts import CURRENT
from tests.support.cluster import checks
from tests.support.cluster.crash_injection import around, deaths, dying_around_every_resource, journal_entries, mortal
from tests.support.cluster.operator import BUNDLE, CLUSTER_FILE, Operator
from tests.support.cluster.retry import bootstrap, rejoin, reset, type_until_done

pytestmark = [pytest.mark.slow, pytest.mark.timeout(1800)]
VERSION = CURRENT


@pytest.fixture(scope="module")
def operator(lab: Lab) -> Operator:
    operator = Operator.with_hosts(lab, "trixie", VERSION, 2, 1, with_vip=False)
    operator.install()
    operator.first.put(bundle.ensure(VERSION), BUNDLE)
    operator.first.write(CLUSTER_FILE, operator.cluster_file())
    return operator


def test_the_coordinator_at_every_journal_entry_of_a_bootstrap(operator: Operator) -> None:
    with mortal(operator.first, "kubefort-coordinator"):
        bootstrap(operator)
        assert deaths(operator.first, "kubefort-coordinator") == around(journal_entries(operator, "bootstrap"))
    checks.healthy(operator)


def test_the_coordinator_at_every_journal_entry_of_two_joins_at_once(operator: Operator) -> None:
    reset(operator, operator.hosts[:0:-1])
    with mortal(operator.first, "kubefort-coordinator"):
        rejoin(operator)
        assert deaths(operator.first, "kubefort-coordinator") == around(journal_entries(operator, "join"))
    checks.healthy(operator)


@pytest.mark.parametrize("name", ["w1", "cp2"])
def test_the_agent_around_every_resource_of_a_join(operator: Operator, lab: Lab, name: str) -> None:
    host = lab.host(name)
    reset(operator, [host])
    with dying_around_every_resource(host):
        type_until_done(host, operator.token(operator.role(host)))
    checks.healthy(operator)


def test_the_agent_around_every_resource_of_a_bootstrap(operator: Operator) -> None:
    reset(operator, operator.hosts[::-1])
    with dying_around_every_resource(operator.first):
        bootstrap(operator)
    checks.healthy(operator)
