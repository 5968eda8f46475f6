"""An upgrade succeeds although a process is killed or a host loses power between any two phases.

The upgrade either finishes by itself, or stops with an error and `kfctl operation resume` completes it. Afterwards no
node is cordoned and no acknowledged write is lost. Upgrades and rollbacks alternate on one cluster. Each gets a fault
at every boundary between the phases that `--dry-run` lists, and a different fault in each of the nine rounds.

Environment:
    KUBEFORT_CELLS: Number of faults to inject (default 30). 1000 covers every fault at every boundary.
    KUBEFORT_SEED: Seed for the order of the faults (default: today's date).
    KUBEFORT_ROUND: First round to run (default 0), to continue an earlier run with the same seed.
    KUBEFORT_SPARE: If "rollback", inject no faults into rollbacks.
    STEP: Which versions to upgrade between; see tests/support/cluster/upgrade_versions.py.
"""

import os

import pytest

from tests.lab import Lab, bundle
from tests.lab.shell import say
from tests.support.cluster import checks
from tests.support.cluster.operator import Operator
from tests.support.cluster.upgrade_faults import ROLLBACK, UPGRADE, all_faults, cells, survive
from tests.support.cluster.upgrade_versions import NEW, OLD, SUITE

pytestmark = pytest.mark.timeout(12 * 3600)
CELLS = int(os.environ.get("KUBEFORT_CELLS") or "30")
ROUND = int(os.environ.get("KUBEFORT_ROUND") or "0")
SPARED = os.environ.get("KUBEFORT_SPARE")


@pytest.fixture(scope="module")
def operator(lab: Lab) -> Operator:
    operator = Operator.with_hosts(lab, SUITE, OLD, 3, 1)
    operator.settings["store"] = "sqlite"
    operator.build_from_file()
    checks.deploy_echo(operator)
    checks.cluster_works(operator)
    operator.add_bundle(bundle.ensure(NEW))
    return operator


def test_upgrade_and_rollback_survive_faults_between_phases(operator: Operator) -> None:
    injected = 0
    for number in range(ROUND, len(all_faults(operator, ""))):
        for command in (UPGRADE, ROLLBACK):
            if injected < CELLS:
                limit = 0 if command[2] == SPARED else CELLS - injected
                due = dict([*cells(operator, command, number).items()][:limit])
                injected += survive(operator, command, f"{command[2]}-{number}", due)
    say(f"{injected} faults survived")
