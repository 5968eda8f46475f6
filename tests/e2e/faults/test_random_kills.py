"""Processes are killed and power is cut at random instants of bootstraps and joins: the result is always whole.

Each run is struck several times (see Storm), and there are as many runs as it takes to strike each host
KUBEFORT_INSTANTS (3) times. KUBEFORT_SEED: the series of instants (the day).
"""

from __future__ import annotations

import os
import random
import time

import pytest

from tests.lab import Host, Lab, bundle, each
from tests.lab.artifacts import CURRENT
from tests.lab.shell import say
from tests.support.cluster import checks, faults
from tests.support.cluster.chaos import Storm, Strike
from tests.support.cluster.faults import kill_agent, kill_coordinator
from tests.support.cluster.operator import BUNDLE, CLUSTER_FILE, Operator
from tests.support.cluster.retry import bootstrap, rejoin, reset

pytestmark = [pytest.mark.slow, pytest.mark.timeout(4 * 3600)]
INSTANTS = int(os.environ.get("KUBEFORT_INSTANTS", "3"))
SEED = os.environ.get("KUBEFORT_SEED") or time.strftime("%Y-%m-%d")
VERSION = CURRENT


def cut_power(host: Host) -> None:
    """Off, and on again: what was typed on it before is lost, and is typed again."""
    faults.cut_power(host)
    host.wait_boot()


def strikes(kind: str, operator: Operator) -> list[Strike]:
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
def usual(operator: Operator) -> tuple[float, float]:
    """How long a bootstrap and a rejoin take when nobody disturbs them, in seconds; the cluster is there afterwards."""
    begin = time.monotonic()
    bootstrap(operator)
    bootstrapped = time.monotonic()
    checks.healthy(operator)
    reset(operator, operator.hosts[:0:-1])
    rejoining = time.monotonic()
    rejoin(operator)
    return bootstrapped - begin, time.monotonic() - rejoining


@pytest.mark.parametrize("kind", ["cuts", "kills"])
def test_joins(operator: Operator, usual: tuple[float, float], kind: str) -> None:
    storm = Storm(operator, strikes(kind, operator), INSTANTS, usual[1], random.Random(f"{SEED} joins {kind}"))
    while not storm.over:
        reset(operator, operator.hosts[:0:-1])
        with storm:
            rejoin(operator)
        checks.healthy(operator)
        storm.tell()
    say(f"joins survived {dict(storm.survived)}")


@pytest.mark.parametrize("kind", ["cuts", "kills"])
def test_bootstraps(operator: Operator, usual: tuple[float, float], kind: str) -> None:
    storm = Storm(operator, strikes(kind, operator), INSTANTS, usual[0], random.Random(f"{SEED} bootstraps {kind}"))
    while not storm.over:
        reset(operator, operator.hosts[::-1])
        with storm:
            bootstrap(operator)
        checks.healthy(operator)
        storm.tell()
    say(f"bootstraps survived {dict(storm.survived)}")
