"""Between any two phases of an upgrade something is killed, or a host loses its power: the upgrade ends well anyhow.

It finishes by itself, or stops with a reason and `kfctl operation resume` completes it; then no node is cordoned, and
nothing that was acknowledged is lost. The phases are those that `--dry-run` lists; upgrades and rollbacks take turns on
one cluster, and each is struck at all of its boundaries, by another fault in every round.

KUBEFORT_CELLS (30): how many boundaries are struck; 1000: each by every fault. KUBEFORT_SEED (the day): in which order.
KUBEFORT_ROUND (0): the first of the nine rounds, to go on with a seed. KUBEFORT_SPARE=rollback: these are not struck.
STEP=patch: between the versions of that benchmark.
"""

from __future__ import annotations

import contextlib
import json
import os
import random
import time
from typing import Any

import pytest

from tests.bench.upgrade import NEW, OLD, SUITE
from tests.lab import Lab, bundle
from tests.lab.shell import LabError, say
from tests.support.cluster import checks, faults
from tests.support.cluster.background_command import Typed
from tests.support.cluster.blackout import heartbeats
from tests.support.cluster.breakpoints import Halting
from tests.support.cluster.chaos import Strike
from tests.support.cluster.load import Load
from tests.support.cluster.operator import Operator

pytestmark = [pytest.mark.slow, pytest.mark.timeout(12 * 3600)]
CELLS = int(os.environ.get("KUBEFORT_CELLS") or "30")
SEED = os.environ.get("KUBEFORT_SEED") or time.strftime("%Y-%m-%d")
ROUND = int(os.environ.get("KUBEFORT_ROUND") or "0")
SPARED = os.environ.get("KUBEFORT_SPARE")
UPGRADE, ROLLBACK = ("kfctl", "upgrade", "apply", NEW), ("kfctl", "upgrade", "rollback")
TIMEOUT = 300.0


@pytest.fixture(scope="module")
def operator(lab: Lab) -> Operator:
    say(f"KUBEFORT_CELLS={CELLS} KUBEFORT_SEED={SEED}")
    operator = Operator.with_hosts(lab, SUITE, OLD, 3, 1)
    operator.build_from_file()
    checks.deploy_echo(operator)
    checks.whole(operator)
    operator.add_bundle(bundle.ensure(NEW))
    return operator


def strikes(operator: Operator, turn: str) -> list[Strike]:
    """All there are; programs are killed on the host whose turn is next, or on one that runs them."""
    host = next((host for host in operator.hosts if host.name == turn), operator.first)
    control_plane = host if host in operator.control_planes else operator.control_planes[-1]
    return [
        (faults.kill_coordinator, operator.first),
        (faults.kill_agent, host),
        (faults.kill_vip, control_plane),
        (faults.kill_etcd, control_plane),
        (faults.kill_api_server, control_plane),
        *((faults.cut_power, each) for each in operator.hosts),
    ]


def cells(operator: Operator, command: tuple[str, ...], number: int) -> dict[int, tuple[str, Strike]]:
    """Phases that are done → what comes next, and what strikes before it in this round."""
    phases = json.loads(operator.first.run(*command, "--dry-run", "--output=json"))["phases"]
    turns = [(phase["title"], phase["host"]) for phase in phases] + [("its end", "")]
    found = {}
    for done, (title, turn) in enumerate(turns):
        chance = random.Random(f"{SEED} {command} {done}")
        order = strikes(operator, turn)
        chance.shuffle(order)
        found[done] = (title, order[number])
    return found


def newest(operator: Operator) -> dict[str, Any] | None:
    """The newest upgrade, {} where there was none; None: the coordinator does not answer."""
    try:
        states = json.loads(operator.first.run("kfctl", "operation", "list", "--output=json", timeout=10))
    except LabError:
        return None
    return max((state for state in states if state["kind"] == "upgrade"), key=lambda s: s["created"], default={})


def healed(operator: Operator, cut: float) -> None:
    """The hosts are themselves again, without a coordinator: so each strike is one fault, not two.

    cut   when the power last failed, in seconds since 1970
    """
    checks.etcd_whole(operator, TIMEOUT)
    checks.api_servers_ready(operator, TIMEOUT)
    heartbeats(operator, cut)
    checks.nodes_ready(operator, TIMEOUT)


def carry_out(operator: Operator, command: tuple[str, ...], due: dict[int, tuple[str, Strike]]) -> int:
    """Strike between the phases, and type what an operator types until all is done; returns how often it was struck."""
    former, struck, cut = newest(operator), 0, time.time()
    stops: set[float] = set()
    with Halting(operator.first) as halting, contextlib.ExitStack() as shells:
        typed = shells.enter_context(Typed(operator.first, *command))
        while True:
            done = halting.phases_done()
            if done is not None:
                if done in due:
                    title, (fault, host) = due.pop(done)
                    healed(operator, cut)
                    say(f"{fault.__name__} {host.name} before: {title}")
                    fault(host)
                    cut = time.time() if fault is faults.cut_power else cut
                    struck += 1
                halting.go_on()
            elif not typed.running and (now := newest(operator)) is not None:
                begun = {} if now == former else now
                if begun.get("status") == "succeeded":
                    return struck
                if begun.get("error"):
                    say(f"{begun['status']}: {begun['error']}")
                    stops.add(begun["ended"])
                    assert len(stops) <= 2 * struck, begun
                typed = shells.enter_context(Typed(operator.first, *typed_next(command, begun)))
            time.sleep(0.2)


def typed_next(command: tuple[str, ...], operation: dict[str, Any]) -> tuple[str, ...]:
    """By an operator who sees this of the operation that the command begins; {}: nothing yet."""
    if not operation:
        return command
    assert operation["status"] == "running" or operation["error"], f"stopped without a reason: {operation}"
    return ("kfctl", "operation", "watch" if operation["status"] == "running" else "resume", operation["id"])


def survive(operator: Operator, command: tuple[str, ...], number: int, most: int) -> int:
    """One upgrade or rollback, struck at up to `most` of its boundaries; returns at how many."""
    due = dict([*cells(operator, command, number).items()][:most])
    name = f"{command[2]}-{number}"
    with (
        operator.steps.step(f"{name}, struck {len(due)} times"),
        Load(operator, writes=5, reads=1, watches=0, timeout=2.0, name=name) as load,
    ):
        struck = carry_out(operator, command, due)
    say(f"{name} survived {struck} faults; {load.summary()}")
    assert not due, f"never reached: {due}"
    checks.whole(operator)
    assert checks.kubelets(operator) == {NEW if command == UPGRADE else OLD}
    assert load.lost() == []
    checks.nothing_to_change(operator)
    return struck


def test_an_upgrade_and_the_way_back_end_well(operator: Operator) -> None:
    struck = 0
    for number in range(ROUND, len(strikes(operator, ""))):
        for command in (UPGRADE, ROLLBACK):
            if struck < CELLS:
                struck += survive(operator, command, number, 0 if command[2] == SPARED else CELLS - struck)
    say(f"{struck} faults survived")
