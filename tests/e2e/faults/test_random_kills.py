"""Bootstraps and joins succeed although processes are killed and power is cut at random times.

Each run gets several faults (see RandomFaults). Runs repeat until every fault has hit every host often enough.

Environment:
    KUBEFORT_INSTANTS: How often each fault hits each host (default 3).
    KUBEFORT_SEED: Seed for the timing of the faults (default: today's date).
"""

import os
import random
import time

import pytest

from tests.lab import Host, Lab, bundle, each
from tests.lab.artifacts import CURRENT
from tests.lab.shell import say
from tests.support.cluster import checks, faults
from tests.support.cluster.chaos import Fault, RandomFaults
from tests.support.cluster.faults import kill_agent, kill_coordinator
from tests.support.cluster.operator import BUNDLE, CLUSTER_FILE, Operator
from tests.support.cluster.retry import bootstrap, rejoin, reset

pytestmark = pytest.mark.timeout(4 * 3600)
INSTANTS = int(os.environ.get("KUBEFORT_INSTANTS", "3"))
SEED = os.environ.get("KUBEFORT_SEED") or time.strftime("%Y-%m-%d")
VERSION = CURRENT


def cut_power(host: Host) -> None:
    """Power-cycle the host and wait for it to boot. Commands that were running on it have to be run again."""
    faults.cut_power(host)
    host.wait_boot()


def faults_of(kind: str, operator: Operator) -> list[Fault]:
    if kind == "cuts":
        return [(cut_power, host) for host in operator.hosts]
    return [(kill_coordinator, operator.first), *((kill_agent, host) for host in operator.hosts)]


@pytest.fixture(scope="module")
def operator(lab: Lab) -> Operator:
    say(f"KUBEFORT_INSTANTS={INSTANTS} KUBEFORT_SEED={SEED}")
    operator = Operator.with_hosts(lab, "trixie", VERSION, 2, 1, with_vip=False)
    operator.install()
    operator.first.put(bundle.ensure(VERSION), BUNDLE)
    operator.first.write(CLUSTER_FILE, operator.cluster_file())
    each(lambda host: host.run("sync"), operator.hosts)
    return operator


@pytest.fixture(scope="module")
def baseline(operator: Operator) -> tuple[float, float]:
    """Build the cluster and return the seconds that an undisturbed bootstrap and an undisturbed rejoin take."""
    begin = time.monotonic()
    bootstrap(operator)
    bootstrapped = time.monotonic()
    checks.healthy(operator)
    reset(operator, operator.hosts[:0:-1])
    rejoining = time.monotonic()
    rejoin(operator)
    return bootstrapped - begin, time.monotonic() - rejoining


@pytest.mark.parametrize("kind", ["cuts", "kills"])
def test_joins_survive_random_faults(operator: Operator, baseline: tuple[float, float], kind: str) -> None:
    injector = RandomFaults(
        operator, faults_of(kind, operator), INSTANTS, baseline[1], random.Random(f"{SEED} joins {kind}")
    )
    while not injector.exhausted:
        reset(operator, operator.hosts[:0:-1])
        with injector:
            rejoin(operator)
        checks.healthy(operator)
        injector.report()
    say(f"joins survived {dict(injector.survived)}")


@pytest.mark.parametrize("kind", ["cuts", "kills"])
def test_bootstraps_survive_random_faults(operator: Operator, baseline: tuple[float, float], kind: str) -> None:
    injector = RandomFaults(
        operator, faults_of(kind, operator), INSTANTS, baseline[0], random.Random(f"{SEED} bootstraps {kind}")
    )
    while not injector.exhausted:
        reset(operator, operator.hosts[::-1])
        with injector:
            bootstrap(operator)
        checks.healthy(operator)
        injector.report()
    say(f"bootstraps survived {dict(injector.survived)}")
