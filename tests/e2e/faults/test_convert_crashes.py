"""A run mode conversion of the whole control plane succeeds although it crashes at every step.

Either the coordinator crashes before and after every journal entry, or all agents crash before and after every
resource. The tests run in order.
"""

import contextlib
import time

import pytest

from tests.lab import Lab
from tests.lab.artifacts import CURRENT
from tests.support.cluster import checks
from tests.support.cluster.crash_injection import (
    around,
    crashes,
    crashing,
    crashing_around_every_resource,
    journal_entries,
)
from tests.support.cluster.load import Load
from tests.support.cluster.operator import Operator
from tests.support.cluster.retry import run_until_success
from tests.support.cluster.run_modes import COMPONENTS, active_modes, setting

pytestmark = pytest.mark.timeout(3000)


@pytest.fixture(scope="module")
def operator(lab: Lab) -> Operator:
    operator = Operator.with_hosts(lab, "trixie", CURRENT, 3, 0)
    operator.settings["store"] = "sqlite"
    operator.settings["etcdSnapshots"] = {"intervalHours": 0}  # a scheduled snapshot would add journal entries
    operator.build_from_file()
    checks.deploy_echo(operator)
    checks.cluster_works(operator)
    return operator


def convert(operator: Operator, mode: str) -> None:
    """`kfctl apply` needs several calls in a row, and between short phases the coordinator crashes every second."""
    run_until_success(operator.first, operator.change_command(setting(COMPONENTS, mode)), tries=30)


def convert_with_coordinator_crashes(operator: Operator, mode: str) -> None:
    since = time.time()
    with crashing(operator.first, "kubefort-coordinator"):
        convert(operator, mode)
        assert crashes(operator.first, "kubefort-coordinator") == around(journal_entries(operator, "convert", since))


def convert_with_agent_crashes(operator: Operator, mode: str) -> None:
    with contextlib.ExitStack() as stack:
        for host in operator.control_planes:
            stack.enter_context(crashing_around_every_resource(host, len(COMPONENTS)))
        convert(operator, mode)


SIDES = {"coordinator": convert_with_coordinator_crashes, "agents": convert_with_agent_crashes}


@pytest.mark.parametrize(
    ("side", "mode"),
    [
        ("coordinator", "systemd"),
        ("agents", "docker"),
        ("coordinator", "static-pod"),
        ("agents", "systemd"),
        ("coordinator", "docker"),
        ("agents", "static-pod"),
    ],
)
def test_conversion_survives_crashes(operator: Operator, side: str, mode: str) -> None:
    with Load(operator, watches=0, timeout=5.0, name=f"{side}-{mode}") as load:
        SIDES[side](operator, mode)
    print(load.summary())
    assert load.lost() == []
    found = {(host.name, each): active_modes(host, each) for host in operator.control_planes for each in COMPONENTS}
    assert found == {key: [mode] for key in found}
    checks.cluster_works(operator)
    checks.nothing_to_change(operator)
