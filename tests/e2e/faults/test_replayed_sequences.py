"""Replay sequences of the explorer on a real cluster, one after the other, to check that the simulation is true.

Whenever the simulation has settled, the real cluster must reach the same operations, nodes, findings and fixes.
"""

import json
import re
import shlex
import time
from collections.abc import Iterable, Mapping, Sequence
from typing import Any

import msgspec
import pytest
from kubefort_coordinator.lifecycle.backups.retention import SCHEDULED, series_of

from tests.explore import steps
from tests.explore.found import REPLAYED
from tests.explore.operator import ADVICE
from tests.explore.operator import Operator as SimulatedOperator
from tests.explore.shell import script_flags
from tests.explore.simulation import Simulation
from tests.explore.templates import in_use
from tests.lab import Lab, LabError, bundle
from tests.lab.artifacts import CURRENT, PREVIOUS_MINOR
from tests.support.cluster import checks, database, faults, workloads
from tests.support.cluster.operator import Operator

pytestmark = pytest.mark.timeout(2400)

RELEASES = dict.fromkeys((PREVIOUS_MINOR, CURRENT), "3.5.16")
SETTLE_S, SAME_S = 600.0, 150.0
"""For the operations to end, and then for the rest to become the same."""
POLL_S = 3.0
"""Each call of kfctl takes the processors from the cluster for half a second."""
Observation = dict[str, list[str]]
_ID = re.compile(r"\b([a-z-]+)-\d+$")


def _requested(operations: Iterable[Mapping[str, Any]]) -> list[Mapping[str, Any]]:
    return [each for each in operations if each["kind"] not in ("bootstrap", "etcd-snapshot", "repair-addons")]


def observation(operations: Sequence[Any], nodes: Sequence[Any], findings: Sequence[Any]) -> Observation:
    """Reduce the JSON of both kinds of cluster to what the explorer's verdict depends on."""
    found = [each for each in findings if each["reason"] not in {*ADVICE, "HostCheckFailed", "SnapshotMissing"}]
    runnable = (fix for each in found for fix in each["fixes"] if fix["kind"] in ("run", "power-on"))
    return {
        "operations": sorted(f"{each['kind']} {each['status']}" for each in _requested(operations)),
        "nodes": sorted(
            f"{each['metadata']['name']} {each['status']['nodeInfo']['kubeletVersion']} "
            f"ready={next(one['status'] for one in each['status']['conditions'] if one['type'] == 'Ready')} "
            f"cordoned={bool(each['spec'].get('unschedulable'))}"
            for each in nodes
        ),
        "findings": sorted({" ".join((each["reason"], *each["hosts"])) for each in found}),
        "fixes": sorted({_ID.sub(r"\1", " ".join(fix["arguments"])) or f"power on {fix['host']}" for fix in runnable}),
    }


def simulated(sequences: Iterable[Sequence[str]]) -> list[tuple[str, Observation | None]]:
    """Return every step, those of the operator who follows doctor too, with what is observed at rest."""

    def observe(simulation: Simulation) -> Observation:
        api = simulation.kubernetes
        assert api is not None
        findings = json.loads(simulation.kfctl("doctor").stdout)
        return observation(msgspec.to_builtins(simulation.operations), api.all("nodes"), findings)

    with in_use(3, RELEASES, apart=True) as first:
        for lines in sequences:
            for line in lines:
                steps.take(first, re.sub(r"v1\.\d+\.\d+", CURRENT, line))
            SimulatedOperator(first).recover()
    with in_use(3, RELEASES, apart=True) as second:
        script: list[tuple[str, Observation | None]] = []
        for line in first.history:
            is_wait = line.partition(" ")[0] in ("phases", "settle")
            if not steps.take(second, line) or (is_wait and script and script[-1][0] == "block-drain"):
                continue
            if is_wait and not second.is_busy:
                second.settle()  # the last phase may have ended its operation, whose nodes are uncordoned afterwards
            script.append((line, observe(second) if is_wait and not second.is_busy else None))
    return script


class Replay:
    """Takes the explorer's steps on a lab cluster. `differences` lists where that does not do what was simulated."""

    def __init__(self, operator: Operator) -> None:
        self.operator, self.hosts = operator, {each.name: each for each in operator.hosts}
        self.differences: list[str] = []
        self._phases_before = 0

    def _json(self, *arguments: str) -> Any:
        return json.loads(
            self.operator.first.run("sh", "-c", f"kfctl {shlex.join(arguments)} -o json 2>/dev/null || true")
        )

    def _operations(self) -> list[Mapping[str, Any]]:
        return sorted(_requested(self._json("operation", "list")), key=lambda each: each["created"])

    def _phases_done(self) -> int:
        return sum(phase["status"] == "done" for each in self._operations() for phase in each["phases"])

    def _is_idle(self) -> bool:
        time.sleep(POLL_S)
        return all(each["status"] != "running" for each in self._operations())

    def take(self, line: str) -> None:
        operator, (word, _, rest) = self.operator, line.partition(" ")
        if word in ("kfctl", "apply"):
            self._phases_before = self._phases_done()
            command = operator.change_command(json.loads(rest))[1:] if word == "apply" else shlex.split(rest)
            if "NEWEST" in command:  # the simulation's schedule ran first; here it may run while a node is drained
                saved = self._json("etcd", "snapshot", "list")
                requested = (each for each in saved if series_of(each["name"]) != SCHEDULED)
                newest = max(requested, key=lambda each: each["created"])
                command = [newest["name"] if each == "NEWEST" else each for each in command]
            if match := _ID.fullmatch(command[-1]):  # scheduled operations take other numbers here
                command = [*command[:-1], [each["id"] for each in self._operations() if each["kind"] == match[1]][-1]]
            print(operator.first.run_coded("kfctl", *command, *script_flags(tuple(command[:3])), check=False)[1][-600:])
        elif word == "phases":
            goal = self._phases_before + int(rest)
            operator.retry(line, lambda: self._phases_done() >= goal or self._is_idle(), SETTLE_S)
        elif word in ("die", "lose"):
            self.hosts[rest].cut_power()
        elif word == "return":
            self.hosts[rest].start()
        elif word == "corrupt":
            zeros = "dd if=/dev/zero of=/var/lib/etcd/member/snap/db bs=4096 count=4 conv=notrunc,fsync"
            self.hosts[rest].run("sh", "-ec", f"pkill -STOP -x etcd; {zeros}; pkill -KILL -x etcd")
        elif word == "kubectl":
            operator.kubectl(*rest.split())
        elif word == "block-drain":
            database.apply(operator, steps.BUDGET)
        elif word == "unblock-drain":
            operator.kubectl("delete", "poddisruptionbudget", "web")
        else:
            assert word == "crash-leader", f"the lab cannot replay {line}"
            faults.kill_coordinator(operator.first)
            operator.retry("the coordinator answers", lambda: operator.first.run("kfctl", "operation", "list"), 60)

    def settle(self, expected: Observation) -> None:
        self.operator.retry("the operations end", self._is_idle, SETTLE_S)
        end, findings, seen = time.monotonic() + SAME_S, list[Any](), Observation()
        while seen != expected and time.monotonic() < end:
            try:
                findings = self._json("doctor")
                seen = observation(self._operations(), self.operator.get("nodes")["items"], findings)
            except LabError as error:
                print(error)
            if seen != expected and not self._is_idle():  # a repair may begin a minute after the fault
                self.operator.retry("the operations end", self._is_idle, SETTLE_S)
                end = time.monotonic() + SAME_S
        for key in (key for key in expected if seen.get(key) != expected[key]):
            self.differences.append(f"{key}: simulated {expected[key]}, real {seen.get(key)}")
            print(self.differences[-1], json.dumps(findings, indent=1))


def test_a_real_cluster_does_what_the_simulated_one_does(lab: Lab) -> None:
    script = simulated(REPLAYED)
    operator = Operator.with_hosts(lab, "trixie", PREVIOUS_MINOR, 3, 2)
    operator.settings["store"] = "sqlite"  # as in the simulation; no sequence touches cp1, which has the coordinator
    operator.build_from_file()
    operator.add_bundle(bundle.ensure(CURRENT))
    container = {"image": bundle.TEST_IMAGE, "imagePullPolicy": "Never", "command": ["sleep", "1000000"]}
    database.apply(operator, workloads.deployment("web", 2, container, tolerations=[]))
    operator.kubectl("rollout", "status", "deployment/web", "--timeout=180s", timeout=200)
    checks.system_pods_ready(operator)

    replay = Replay(operator)
    for line, expected in script:
        with operator.steps.step(line):
            replay.take(line) if expected is None else replay.settle(expected)
    print(operator.steps.table())
    assert not replay.differences, "\n".join(replay.differences)
