"""Search for dead ends with Hypothesis: python -m tests.explore.machine. The last line of the output is JSON.

The rules are an operator's commands, and faults. After every step, the promises must hold (promises.py). At the end, an
operator who does only what doctor says must reach a healthy cluster (operator.py).
"""

import argparse
import concurrent.futures
import contextlib
import gc
import itertools
import json
import os
import shlex
import sys
import textwrap
import time
from collections import Counter
from collections.abc import Sequence
from dataclasses import dataclass, field, replace
from typing import Any

from hypothesis import HealthCheck, Phase, seed, settings
from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, initialize, rule, run_state_machine_as_test
from kubefort_coordinator.lifecycle.backups import snapshots

from tests.explore import steps
from tests.explore.host import BAD_VALUE, COMPONENTS, ETCD, Host
from tests.explore.operator import Operator
from tests.explore.promises import Violation
from tests.explore.sequence import run
from tests.explore.simulation import RELEASES
from tests.explore.templates import in_use

MAX_STEPS, MAX_HOSTS = 20, 7
BATCH = 10
"""After this many examples, Hypothesis begins to vary earlier ones, and a variation costs as much as a new sequence."""
COMMANDS = (
    *("apply", "upgrade", "rollback", "pause", "abort", "resume", "join", "remove"),
    *("reboot", "rotate", "backup", "restore", "pause-host"),
)
FAULTS = (
    *("die", "return", "lose", "isolate", "heal"),
    *("break", "break-new", "corrupt", "block-drain", "crash-leader", "days"),
)
_RULE_OF_KIND = {
    "configure": "apply",
    "reset": "remove",
    "renew": "rotate",
    "etcd-snapshot": "backup",
    "etcd-restore": "restore",
}
_CHANGES = (
    {"kubelet": {"maxPods": 100}},
    {"components": {"etcd": {"extraArgs": {"quota-backend-bytes": "4000000000"}}}},
    {"components": {"kube-apiserver": {"extraArgs": {"event-ttl": "2h"}}}},
    {"components": {"kube-apiserver": {"extraArgs": {"event-ttl": BAD_VALUE}}}},
)
_PACES = st.sampled_from(("settle", "phases 3", "phases 8", "phases 14", "phases 22", "phases 32", ""))
_ROLLOUT_FLAGS = st.sampled_from(("", "", " --drain-timeout=30s", " --on-unreachable=skip", " --window=02:00-05:00"))
_INTERRUPTIONS = st.sampled_from(
    ("rollback", "upgrade", "pause", "abort", "resume", "die", "come_back", "lose", "corrupt", "isolate")
)
_HOSTS = st.sampled_from(range(MAX_HOSTS))


@dataclass
class Found:
    """A sequence that has failed. `number` counts the sequences of its process, from 1."""

    number: int
    control_planes: int
    lines: list[str]
    kind: str
    message: str
    report: str


@dataclass
class Tally:
    """`rules` counts the steps that had an effect, and `pairs` the sequences in which a command met a fault."""

    wanted: int
    failures: int
    seen: set[tuple[object, ...]] = field(default_factory=set)
    rules: Counter[str] = field(default_factory=Counter)
    pairs: Counter[str] = field(default_factory=Counter)
    found: list[Found] = field(default_factory=list)

    @property
    def sequences(self) -> int:
        return len(self.seen)

    @property
    def is_complete(self) -> bool:
        return self.sequences >= self.wanted or len(self.found) >= self.failures


class Explorer(RuleBasedStateMachine):
    """Records a failure in the tally instead of raising it, so that one run can find several."""

    def __init__(self, tally: Tally) -> None:
        super().__init__()
        self.tally, self.cleanup = tally, contextlib.ExitStack()
        self.lines: list[str] = []
        self.pairs, self.taken = set[str](), Counter[str]()
        self.left = 0
        self.violation: Violation | None = None

    @initialize(control_planes=st.sampled_from((3, 3, 3, 1)), length=st.sampled_from((0, *range(2, MAX_STEPS + 1))))
    def bootstrap(self, control_planes: int, length: int) -> None:
        self.control_planes, self.left = control_planes, 0 if self.tally.is_complete else length
        self.simulation = self.cleanup.enter_context(in_use(control_planes))

    def step(self, name: str, line: str, pace: str) -> None:
        """Take a step, unless the sequence is over or there is no `line`. `pace` says how much time passes then."""
        if not line or self.left <= 0 or self.violation:
            return
        self.left -= 1
        faults, commands, before = self._faults(), self._commands(), self.simulation.loop.now
        try:
            self.lines.append(line)
            if steps.take(self.simulation, line):
                self.taken[name] += 1
                self.pairs |= {f"{name}+{each}" for each in faults if name in COMMANDS}
                self.pairs |= {f"{each}+{name}" for each in commands if name in FAULTS}
                self.lines += [pace] * bool(pace)
                steps.take(self.simulation, pace or "phases 0")
            elif self.simulation.loop.now == before:
                self.lines.pop()
        except Violation as violation:
            self.violation = violation

    def _faults(self) -> list[str]:
        """Return the faults that are in effect."""
        hosts, api = self.simulation.members, self.simulation.kubernetes
        active = {
            "die": any(not each.up and not each.lost for each in hosts),
            "lose": any(each.lost for each in hosts),
            "isolate": any(each.is_cut for each in hosts),
            "break": any(each.broken for each in hosts),
            "break-new": any(each.bad_releases for each in hosts),
            "corrupt": any(each.member and each.member.corrupt for each in hosts),
            "block-drain": api and api.get("poddisruptionbudgets", "web", "default"),
        }
        return [name for name in active if active[name]]

    def _commands(self) -> list[str]:
        """Return the commands whose operations are unfinished."""
        found = ["pause-host"] * any(
            self.simulation.coordinator.hosts.is_paused(h.name) for h in self.simulation.members
        )
        for record in self.simulation.coordinator.records.operations():
            state = record.state
            if state.status != "succeeded":
                found.append(
                    "rollback" if record.arguments.get("rollback") else _RULE_OF_KIND.get(state.kind, state.kind)
                )
                found += {"paused": ["pause"], "aborted": ["abort"]}.get(state.status, [])
        return [each for each in found if each in COMMANDS]

    def _among(self, hosts: Sequence[Host], index: int) -> str:
        return hosts[index % len(hosts)].name if hosts else ""

    def _dispensable(self) -> list[Host]:
        """Return the hosts without which one control-plane host remains. A restore from a backup is not explored."""
        hosts, removable = self.simulation.members, self.simulation.promises.removable
        joined = {each.name for each in self.simulation.coordinator.hosts.control_planes() if each.joined}
        planes = [each for each in hosts if each.name in joined and not each.lost and each.name not in removable]
        return [each for each in hosts if planes != [each]]

    def _operation(self, *statuses: str) -> str:
        found = (each for each in reversed(self.simulation.operations) if each.status in statuses)
        return next((each.id for each in found), "")

    # Commands

    @rule(change=st.sampled_from(_CHANGES), pace=_PACES)
    def apply(self, change: dict[str, Any], pace: str) -> None:
        self.step("apply", f"apply {json.dumps(change)}", pace)

    @rule(flags=_ROLLOUT_FLAGS, pace=_PACES)
    def upgrade(self, flags: str, pace: str) -> None:
        record = self.simulation.coordinator.records.require_cluster()
        newer = (each for each in RELEASES if each > record.cluster.kubernetes_version)
        version = record.upgrade.new if record.upgrade and not record.upgrade.done else next(newer, max(RELEASES))
        self.step("upgrade", f"kfctl upgrade apply {version}{flags}", pace)

    @rule(
        flags=_ROLLOUT_FLAGS,
        host=_HOSTS,
        pace=_PACES,
        later=st.lists(st.tuples(_INTERRUPTIONS, _PACES), min_size=1, max_size=4),
    )
    def interrupted_upgrade(self, flags: str, host: int, pace: str, later: list[tuple[str, str]]) -> None:
        """Make half-upgraded clusters likely, and the rules that need an operation or a fault before them."""
        self.upgrade(flags, pace)
        for name, then in later:
            if name in ("upgrade", "rollback"):
                getattr(self, name)(flags, then)
            else:
                getattr(self, name)(*(() if name in ("pause", "abort", "resume") else (host,)), then)

    @rule(flags=_ROLLOUT_FLAGS, pace=_PACES)
    def rollback(self, flags: str, pace: str) -> None:
        upgraded = self.simulation.coordinator.records.require_cluster().upgrade is not None
        self.step("rollback", f"kfctl upgrade rollback{flags}" * upgraded, pace)

    @rule(pace=_PACES)
    def pause(self, pace: str) -> None:
        id = self._operation("running")
        self.step("pause", id and f"kfctl operation pause {id}", pace)

    @rule(pace=_PACES)
    def abort(self, pace: str) -> None:
        id = self._operation("running", "paused", "failed")
        self.step("abort", id and f"kfctl operation abort {id}", pace)

    @rule(pace=_PACES)
    def resume(self, pace: str) -> None:
        id = self._operation("paused", "failed", "aborted")
        self.step("resume", id and f"kfctl operation resume {id}", pace)

    @rule(role=st.sampled_from(("worker", "control-plane")), pace=_PACES)
    def join(self, role: str, pace: str) -> None:
        has_space = len(self.simulation.members) < MAX_HOSTS
        self.step("join", f"join n{len(self.simulation.hosts)} {role}" * has_space, pace)

    @rule(host=_HOSTS, flags=st.sampled_from(("", " --force", " --force --no-drain")), pace=_PACES)
    def remove(self, host: int, flags: str, pace: str) -> None:
        name = self._among(self._dispensable(), host)
        self.step("remove", name and f"kfctl node remove {name}{flags}", pace)

    @rule(host=_HOSTS, everyone=st.booleans(), flags=_ROLLOUT_FLAGS, pace=_PACES)
    def reboot(self, host: int, everyone: bool, flags: str, pace: str) -> None:
        which = "--all" if everyone else self._among(self.simulation.members, host)
        self.step("reboot", f"kfctl node reboot {which}{flags}", pace)

    @rule(what=st.sampled_from(("renew", "rotate sa-key --grace-period=1m", "rotate ca")), pace=_PACES)
    def rotate(self, what: str, pace: str) -> None:
        self.step("rotate", f"kfctl certs {what}", pace)

    @rule(pace=_PACES)
    def backup(self, pace: str) -> None:
        self.step("backup", f"kfctl etcd snapshot save s{len(self.lines)}", pace)

    @rule(pace=_PACES)
    def restore(self, pace: str) -> None:
        lost = ",".join(each.name for each in self.simulation.members if each.lost and each.member)
        has_snapshot = bool(snapshots.usable(self.simulation.coordinator))
        line = "kfctl restore --snapshot NEWEST --discard-current-data" + (lost and f" --lost {lost}")
        self.step("restore", line * has_snapshot, pace)

    @rule(host=_HOSTS, pace=_PACES)
    def pause_host(self, host: int, pace: str) -> None:
        self.step("pause-host", f"kfctl node pause {self._among(self.simulation.members, host)} --duration=36h", pace)

    # Faults

    @rule(host=_HOSTS, pace=_PACES)
    def die(self, host: int, pace: str) -> None:
        name = self._among([each for each in self.simulation.members if each.up], host)
        self.step("die", name and f"die {name}", pace)

    @rule(host=_HOSTS, pace=_PACES)
    def come_back(self, host: int, pace: str) -> None:
        name = self._among([each for each in self.simulation.hosts if not each.up and not each.lost], host)
        self.step("return", name and f"return {name}", pace)

    @rule(host=_HOSTS, pace=_PACES)
    def lose(self, host: int, pace: str) -> None:
        name = self._among([each for each in self._dispensable() if not each.lost], host)
        self.step("lose", name and f"lose {name}", pace)

    @rule(pace=_PACES)
    def lose_leader(self, pace: str) -> None:
        leader = self.simulation.leader
        self.step("lose", f"lose {leader.name}" * (leader in self._dispensable() and not leader.lost), pace)

    @rule(host=_HOSTS, pace=_PACES)
    def isolate(self, host: int, pace: str) -> None:
        self.step("isolate", f"isolate {self._among(self.simulation.members, host)}", pace)

    @rule(host=_HOSTS, pace=_PACES)
    def isolate_leader(self, host: int, pace: str) -> None:
        """Leave the leader with one other host, or alone."""
        side = {self.simulation.leader.name, self._among(self.simulation.members, host)}
        self.step("isolate", f"isolate {','.join(sorted(side))}", pace)

    @rule(pace=_PACES)
    def heal(self, pace: str) -> None:
        self.step("heal", "heal", pace)

    @rule(
        component=st.sampled_from(COMPONENTS), host=_HOSTS, fault=st.sampled_from(("break", "break-new")), pace=_PACES
    )
    def fail_to_start(self, component: str, host: int, fault: str, pace: str) -> None:
        name = self._among([each for each in self.simulation.members if component in each.running], host)
        self.step(fault, name and f"{fault} {component} {name}", pace)

    @rule(host=_HOSTS, pace=_PACES)
    def corrupt(self, host: int, pace: str) -> None:
        name = self._among([each for each in self.simulation.members if ETCD in each.running], host)
        self.step("corrupt", name and f"corrupt {name}", pace)

    @rule(pace=_PACES)
    def block_drain(self, pace: str) -> None:
        self.step("block-drain", "block-drain", pace)

    @rule(pace=_PACES)
    def crash_leader(self, pace: str) -> None:
        self.step("crash-leader", "crash-leader", pace)

    @rule()
    def days_pass(self) -> None:
        self.step("days", "days 1", "")

    def teardown(self) -> None:
        tally = self.tally
        with self.cleanup:
            if not self.lines or (key := (self.control_planes, *self.lines)) in tally.seen:
                return
            tally.seen.add(key)
            tally.rules.update(self.taken)
            tally.pairs.update(self.pairs)
            operator = Operator(self.simulation)
            try:
                if self.violation:
                    raise self.violation
                operator.recover()
            except Violation as error:
                report = "\n".join(operator.report())
                tally.found.append(
                    Found(tally.sequences, self.control_planes, self.lines, error.kind, str(error), report)
                )
                print(describe(tally.found[-1]), flush=True)
        if tally.sequences % 100 == 0:
            print(f"{tally.sequences} of {tally.wanted} sequences in this job", flush=True)


def explore(sequences: int, number: int, *, failures: int = sys.maxsize) -> Tally:
    """Run this many different sequences with the seed `number`, or fewer if that many `failures` occur."""
    tally = Tally(wanted=sequences, failures=failures)
    for batch in itertools.takewhile(lambda _: not tally.is_complete, itertools.count()):
        chosen = settings(
            max_examples=BATCH,
            stateful_step_count=2 * MAX_STEPS,  # a rule that does not apply is no step
            phases=[Phase.generate],
            deadline=None,
            database=None,
            suppress_health_check=list(HealthCheck),
        )
        machine = seed(f"{number} {batch}")(lambda: Explorer(tally))
        run_state_machine_as_test(machine, settings=chosen)  # type: ignore[arg-type]  # any factory works
    return tally


def shortened(found: Found) -> Found:
    """Leave out each step that the failure does not need. Hypothesis would try hundreds of sequences for that."""
    for index in reversed(range(len(found.lines))):
        shorter = [*found.lines[:index], *found.lines[index + 1 :]]
        try:
            run(found.control_planes, shorter)
        except Violation as violation:
            if str(violation) == found.message:
                found = replace(found, lines=shorter, report=violation.__notes__[0])
    return found


def describe(found: Found) -> str:
    command = shlex.join(["python", "-m", "tests.explore.sequence", str(found.control_planes), *found.lines])
    return f"Sequence {found.number}: {found.message}\n{textwrap.indent(found.report, '    ')}\n  {command}\n"


def _job(sequences: int, number: int, failures: int, shorten: int) -> Tally:
    gc.set_threshold(100_000)
    tally = explore(sequences, number, failures=failures)
    for found in tally.found[:shorten]:
        print(f"Shortened: {describe(shortened(found))}", flush=True)
    return tally


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--sequences", type=int, default=int(os.environ.get("SEQUENCES") or 2000))
    parser.add_argument("--seed", type=int, default=int(os.environ.get("SEED") or time.time()))
    parser.add_argument("--jobs", type=int, default=int(os.environ.get("JOBS") or os.cpu_count() or 1))
    parser.add_argument("--failures", type=int, default=10, help="stop a job after this many failed sequences")
    parser.add_argument("--shorten", type=int, default=2, help="how many of a job's failed sequences to shorten")
    options, began = parser.parse_args(), time.monotonic()
    print(f"Exploring {options.sequences} sequences in {options.jobs} jobs, with SEED={options.seed}.", flush=True)
    share = -(-options.sequences // options.jobs)
    with concurrent.futures.ProcessPoolExecutor(options.jobs) as pool:
        seeds = (options.seed * 1000 + each for each in range(options.jobs))
        tallies = [
            job.result() for job in [pool.submit(_job, share, s, options.failures, options.shorten) for s in seeds]
        ]
    found = [each for tally in tallies for each in tally.found]
    rules, pairs = (sum((getattr(each, name) for each in tallies), Counter[str]()) for name in ("rules", "pairs"))
    result = {
        "sequences": sum(each.sequences for each in tallies),
        "steps": rules.total(),
        "dead_ends": sum(each.kind == "dead end" for each in found),
        "violations": sum(each.kind != "dead end" for each in found),
        "seed": options.seed,
        "seconds": round(time.monotonic() - began),
        "rules": {name: rules[name] for name in (*COMMANDS, *FAULTS)},
        "pairs": {command: {fault: pairs[f"{command}+{fault}"] for fault in FAULTS} for command in COMMANDS},
    }
    print(json.dumps(result))
    return int(bool(found))


if __name__ == "__main__":
    sys.exit(main())
