"""Inject faults between the phases of an upgrade, on a cluster whose only coordinator is on the first host."""

import contextlib
import json
import os
import random
import time
from typing import Any

from tests.lab.shell import LabError, say
from tests.support.cluster import checks, faults
from tests.support.cluster.background_command import BackgroundCommand
from tests.support.cluster.blackout import heartbeats
from tests.support.cluster.breakpoints import Breakpoints
from tests.support.cluster.chaos import Fault
from tests.support.cluster.load import Load
from tests.support.cluster.operator import Operator
from tests.support.cluster.upgrade_versions import NEW, OLD

SEED = os.environ.get("KUBEFORT_SEED") or time.strftime("%Y-%m-%d")
UPGRADE, ROLLBACK = ("kfctl", "upgrade", "apply", NEW, "--yes"), ("kfctl", "upgrade", "rollback", "--yes")
TIMEOUT = 300.0


def all_faults(operator: Operator, next_host: str) -> list[Fault]:
    """Return all faults. Processes are killed on `next_host`, or on another host if it does not run them."""
    host = next((host for host in operator.hosts if host.name == next_host), operator.first)
    control_plane = host if host in operator.control_planes else operator.control_planes[-1]
    return [
        (faults.kill_coordinator, operator.first),
        (faults.kill_agent, host),
        (faults.kill_vip, control_plane),
        (faults.kill_etcd, control_plane),
        (faults.kill_api_server, control_plane),
        *((faults.cut_power, each) for each in operator.hosts),
    ]


def cells(operator: Operator, command: tuple[str, ...], number: int) -> dict[int, tuple[str, Fault]]:
    """Map each number of finished phases to the next phase's title and the fault to inject in round `number`."""
    phases = json.loads(operator.first.run(*command, "--dry-run", "--output=json"))["phases"]
    boundaries = [(phase["title"], phase["host"]) for phase in phases] + [("the end", "")]
    found = {}
    for done, (title, next_host) in enumerate(boundaries):
        rng = random.Random(f"{SEED} {command} {done}")
        order = all_faults(operator, next_host)
        rng.shuffle(order)
        found[done] = (title, order[number])
    return found


def newest(operator: Operator) -> dict[str, Any] | None:
    """Return the newest upgrade operation, {} if there is none, or None if the coordinator is unreachable."""
    try:
        states = json.loads(operator.first.run("kfctl", "operation", "list", "--output=json", timeout=10))
    except LabError:
        return None
    return max((state for state in states if state["kind"] == "upgrade"), key=lambda s: s["created"], default={})


def wait_for_recovery(operator: Operator, cut: float) -> None:
    """Wait until the hosts have recovered, without the coordinator's help, so that faults do not overlap.

    Args:
        cut: Time of the last power cut, in seconds since the epoch.
    """
    checks.etcd_healthy(operator, TIMEOUT)
    checks.api_servers_ready(operator, TIMEOUT)
    heartbeats(operator, cut)
    checks.nodes_ready(operator, TIMEOUT)


def run_with_faults(operator: Operator, command: tuple[str, ...], due: dict[int, tuple[str, Fault]]) -> int:
    """Inject faults between phases and resume the operation until it succeeds. Return the number of faults."""
    previous, injected, cut = newest(operator), 0, time.time()
    stops: set[float] = set()
    with Breakpoints(operator.first) as breakpoints, contextlib.ExitStack() as shells:
        background = shells.enter_context(BackgroundCommand(operator.first, *command))
        while True:
            done = breakpoints.phases_done()
            if done is not None:
                if done in due:
                    title, (fault, host) = due.pop(done)
                    wait_for_recovery(operator, cut)
                    say(f"{fault.__name__} {host.name} before: {title}")
                    fault(host)
                    cut = time.time() if fault is faults.cut_power else cut
                    injected += 1
                breakpoints.resume()
            elif not background.running and (now := newest(operator)) is not None:
                operation = {} if now == previous else now
                if operation.get("status") == "succeeded":
                    return injected
                if operation.get("error"):
                    say(f"{operation['status']}: {operation['error']}")
                    stops.add(operation["ended"])
                    assert len(stops) <= 2 * injected, operation
                background = shells.enter_context(BackgroundCommand(operator.first, *next_command(command, operation)))
            time.sleep(0.2)


def next_command(command: tuple[str, ...], operation: dict[str, Any]) -> tuple[str, ...]:
    """Return the command that an operator would run next. `operation` is {} if it has not started."""
    if not operation:
        return command
    assert operation["status"] == "running" or operation["error"], f"stopped without a reason: {operation}"
    return ("kfctl", "operation", "watch" if operation["status"] == "running" else "resume", operation["id"])


def survive(operator: Operator, command: tuple[str, ...], name: str, due: dict[int, tuple[str, Fault]]) -> int:
    """Run one upgrade or rollback with these `cells`, and return the number of faults injected."""
    say(f"KUBEFORT_SEED={SEED}")
    with (
        operator.steps.step(f"{name}, {len(due)} faults"),
        Load(operator, writes=5, reads=1, watches=0, timeout=2.0, name=name) as load,
    ):
        injected = run_with_faults(operator, command, due)
    say(f"{name} survived {injected} faults; {load.summary()}")
    assert not due, f"never reached: {due}"
    checks.cluster_works(operator)
    assert checks.kubelets(operator) == {NEW if command == UPGRADE else OLD}
    assert load.lost() == []
    checks.nothing_to_change(operator)
    return injected
