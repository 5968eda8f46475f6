"""A conversion of the whole control plane is killed at each of its steps, on both sides, and ends as if it were not.

The coordinator dies before and after every journal entry, or the agents of all hosts around every resource. In order.
"""

from __future__ import annotations

import contextlib
import time

import pytest

from tests.lab import Lab
from tests.lab.artifacts import CURRENT
from tests.support.cluster import checks
from tests.support.cluster.crash_injection import around, deaths, dying_around_every_resource, journal_entries, mortal
from tests.support.cluster.load import Load
from tests.support.cluster.operator import Operator
from tests.support.cluster.retry import type_until_done
from tests.support.cluster.run_modes import COMPONENTS, ways

pytestmark = [pytest.mark.slow, pytest.mark.timeout(3000)]


@pytest.fixture(scope="module")
def operator(lab: Lab) -> Operator:
    operator = Operator.with_hosts(lab, "trixie", CURRENT, 3, 0)
    operator.build_from_file()
    checks.deploy_echo(operator)
    checks.whole(operator)
    return operator


def convert(operator: Operator, mode: str) -> None:
    type_until_done(operator.first, ("kfctl", "convert", "--component=all", f"--to={mode}"))


def coordinator_dies(operator: Operator, mode: str) -> None:
    since = time.time()
    with mortal(operator.first, "kubefort-coordinator"):
        convert(operator, mode)
        assert deaths(operator.first, "kubefort-coordinator") == around(journal_entries(operator, "convert", since))


def agents_die(operator: Operator, mode: str) -> None:
    with contextlib.ExitStack() as stack:
        for host in operator.control_planes:
            stack.enter_context(dying_around_every_resource(host, len(COMPONENTS)))
        convert(operator, mode)


SIDES = {"coordinator": coordinator_dies, "agents": agents_die}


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
def test_a_conversion_ends_well(operator: Operator, side: str, mode: str) -> None:
    with Load(operator, watches=0, timeout=5.0, name=f"{side}-{mode}") as load:
        SIDES[side](operator, mode)
    print(load.summary())
    assert load.lost() == []
    found = {(host.name, each): ways(host, each) for host in operator.control_planes for each in COMPONENTS}
    assert found == {key: [mode] for key in found}
    checks.whole(operator)
    checks.nothing_to_change(operator)
