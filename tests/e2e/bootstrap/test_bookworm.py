"""The oldest supported stack (bookworm, Kubernetes v1.29, etcd 3.4): a bootstrap and a blackout. Run in order."""

import pytest

from tests.lab import Lab, bundle
from tests.lab.artifacts import OLDEST
from tests.support.cluster import blackout, checks
from tests.support.cluster.operator import Operator

pytestmark = pytest.mark.timeout(1500)


@pytest.fixture(scope="module")
def operator(lab: Lab) -> Operator:
    operator = Operator.with_hosts(lab, "bookworm", OLDEST, 3, 1)
    operator.build_from_file(bundle.ensure(OLDEST, etcd_suite="bookworm"))
    checks.deploy_echo(operator)
    return operator


def test_four_hosts_become_a_cluster(operator: Operator) -> None:
    checks.cluster_works(operator)
    assert {n["status"]["nodeInfo"]["kubeletVersion"] for n in operator.get("nodes")["items"]} == {OLDEST}


def test_cluster_survives_power_cut_of_all_hosts(operator: Operator) -> None:
    blackout.survive(operator)
