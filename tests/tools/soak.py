"""`make soak`: cut the power of a cluster that runs applications, again and again, and count what that costs.

Three control-plane hosts and a worker run PostgreSQL from a registry on a local volume. Clients outside the cluster
commit rows and write to the API. Each round starts a rollout to a newly pushed image and replaces other pods, cuts the
power as tests/support/cluster/cut_plan.py plans it, and waits for the cluster. If that does not return, the run ends.

The last line is JSON. The exit code is 1 unless all four counts are 0; the hosts' logs are then in build/logs/soak.
    cuts: The cuts that were made.
    lost_rows, lost_writes: Acknowledged rows and API writes that are missing at the end, of `rows` and `writes`.
    needed_a_person: Pods and components that were not back RECOVERY_S after a power-on.
    leaked: Pod addresses, sandboxes, mounts and dead pods that were left CLEANUP_S after the last round.
A count is null if it could not be taken, such as `lost_rows` if the database does not answer.

Environment:
    CUTS: Number of power cuts (default 30).
    MODE: Run mode of the control plane (default static-pod). "mixed" picks one at random per component and host.
    SEED: Seed for the random choices. It is printed at the start.
    VERSION: Kubernetes version (default: the lab's current version).
"""

import http.client
import json
import os
import random
import shutil
import sys
import time
from collections.abc import Callable
from dataclasses import dataclass, field

from tests.lab import Host, Lab, each, postgres
from tests.lab.artifacts import CURRENT
from tests.lab.shell import LabError, say, until
from tests.support.cluster import checks, database, late_disk, pod_leaks, registry, run_modes, workloads
from tests.support.cluster.cut_plan import Round, plan
from tests.support.cluster.load import Load
from tests.support.cluster.operator import Operator
from tests.support.paths import REPOSITORY

LOGS = REPOSITORY / "build" / "logs" / "soak"
RECOVERY_S = 400.0
"""The kubelet backs off for up to 5 minutes."""
CLEANUP_S = 180.0
"""The kubelet collects dead containers and sandboxes once a minute."""
GOALS = ("lost_rows", "lost_writes", "needed_a_person", "leaked")
NODE_DISKS = ("/var/lib/kubelet", "/var/lib/kubefort", "/var/lib/containerd")
DISKS = {"cp1": ("/var/lib/etcd", *NODE_DISKS), "cp2": ("/var/lib/etcd", *NODE_DISKS), "cp3": (), "w1": NODE_DISKS}
"""The directories that have a disk of their own, by host."""
NO_ANSWER = (LabError, OSError, http.client.HTTPException, ValueError, KeyError)
"""The last two are for an answer that is cut short, or is an error instead of a list."""


@dataclass
class Tally:
    """What a run has found. `found` maps each of GOALS that has been counted to its cases."""

    cuts: int = 0
    rows: int = 0
    writes: int = 0
    found: dict[str, list[str]] = field(default_factory=dict)
    error: str = ""

    @property
    def passed(self) -> bool:
        return not self.error and all(self.found.get(goal) == [] for goal in GOALS)

    def report(self) -> str:
        """Return the first cases of each kind, and the line of JSON."""
        lines = [f"{goal}: {case}" for goal, cases in self.found.items() for case in cases[:20]]
        lines += [f"error: {self.error}"] if self.error else []
        counts = {goal: len(self.found[goal]) if goal in self.found else None for goal in GOALS}
        return "\n".join([*lines, json.dumps({"cuts": self.cuts, **counts, "rows": self.rows, "writes": self.writes})])


def until_none(find: Callable[[], list[str]], seconds: float) -> list[str]:
    """Call `find` until it returns nothing or the time is up. Return its last result, or raise its last error."""
    deadline = time.monotonic() + seconds
    while True:
        try:
            if not (found := find()) or time.monotonic() > deadline:
                return found
        except NO_ANSWER:
            if time.monotonic() > deadline:
                raise
        time.sleep(1.5)


def grows(acknowledged: list[str], what: str, seconds: float) -> None:
    """Wait until a client gets one more acknowledgement. Raises LabError."""
    before = len(acknowledged)
    until(what, lambda: len(acknowledged) > before, seconds)


@dataclass
class Soak:
    """A cluster under test, and what its clients have been promised."""

    operator: Operator
    images: registry.Registry
    ledger: database.Ledger
    load: Load
    tally: Tally
    powered_on: dict[str, float] = field(default_factory=dict)

    def play(self, number: int, planned: Round) -> list[str]:
        """Make a round's cuts, and return what has not come back."""
        operator, lab, late = self.operator, self.operator.lab, planned.late
        if late:
            late_disk.delay(lab.host(late.host), late.directory, late.seconds)
        operator.retry("a rollout starts", lambda: workloads.roll(operator, self.images, number), 60)
        for cut in planned.cuts:
            victims = [lab.host(name) for name in cut.hosts]
            time.sleep(cut.wait_s)
            lab.cut_power(*victims)
            self.tally.cuts += 1
            time.sleep(cut.off_s)
            self.powered_on |= dict.fromkeys(cut.hosts, time.time())
            lab.restore_power(*victims)
        missing = self.not_back()
        if late and not missing:
            late_disk.arrive(lab.host(late.host), late.directory)
        return missing

    def not_back(self) -> list[str]:
        """Wait for every pod and component, and return those that have not returned in RECOVERY_S."""
        operator, deadline = self.operator, time.monotonic() + RECOVERY_S

        def left() -> float:
            return max(deadline - time.monotonic(), 10.0)

        def status() -> None:
            operator.retry("kfctl status succeeds", lambda: operator.first.run("kfctl", "status"), left())

        missing: list[str] = []
        waits: dict[str, Callable[[], object]] = {
            "pods": lambda: missing.extend(until_none(lambda: workloads.missing(operator, self.powered_on), left())),
            "nodes": lambda: checks.nodes_ready(operator, left()),
            "etcd": lambda: checks.etcd_healthy(operator, left()),
            "API servers": lambda: checks.api_servers_ready(operator, left()),
            "virtual IP": lambda: checks.one_holder(operator, left()),
            "pod network": lambda: checks.pod_network_works(operator, left()),
            "database": lambda: grows(self.ledger.committed, "a row is committed", left()),
            "API writes": lambda: grows(self.load.created, "a write succeeds", left()),
            "Kubefort": status,
        }
        for what, wait in waits.items():
            try:
                wait()
            except NO_ANSWER as error:
                missing.append(f"{what}: {error}")
            say(f"{what}: checked {time.monotonic() - deadline + RECOVERY_S:.0f} s after the power-on")
        return missing

    def count(self) -> None:
        """Count losses and leaks. Nothing is ever written twice, so what any round has lost is still missing."""
        self.tally.rows, self.tally.writes = len(self.ledger.committed), len(self.load.created)
        self.load.timeout = 60.0  # for a list of all writes
        counts: dict[str, tuple[Callable[[], list[str]], float]] = {
            "leaked": (lambda: pod_leaks.in_cluster(self.operator), CLEANUP_S),
            "lost_rows": (self.ledger.lost, 10),
            "lost_writes": (self.load.lost, 10),
        }
        for goal, (find, seconds) in counts.items():
            try:
                self.tally.found[goal] = until_none(find, seconds)
            except NO_ANSWER as error:
                self.tally.error += f"cannot count {goal}: {error!r}\n"


def add_disks(host: Host) -> None:
    for directory in DISKS[host.name]:
        host.run("mkdir", "-p", "--mode=700", directory)
        late_disk.move(host, directory)


def soak(operator: Operator, mode: str, cuts: int, rng: random.Random, tally: Tally) -> None:
    """Build the cluster and run the rounds. The first cut comes seconds after the database's image was pulled."""
    rounds, archive, (host,) = plan(DISKS, cuts, rng), postgres.ensure(), operator.workers
    each(add_disks, operator.hosts)
    with registry.running(operator) as images:
        run_modes.build(operator, mode, rng)
        with operator.steps.step("start the applications"):
            checks.deploy_echo(operator)
            workloads.roll(operator, images, 0)
            checks.cluster_works(operator)
            database.deploy(operator, host, images.push(archive, "postgres", "1"))
        with database.Ledger(host) as ledger, Load(operator, writes=8, reads=0.5, watches=0, timeout=5.0) as load:
            grows(ledger.committed, "a row is committed", 60)
            grows(load.created, "a write succeeds", 60)
            run = Soak(operator, images, ledger, load, tally)
            for number, planned in enumerate(rounds, 1):
                with operator.steps.step(f"{number}. {planned}"):
                    tally.found["needed_a_person"] = run.play(number, planned)
                if tally.found["needed_a_person"]:
                    break
        with operator.steps.step("count what is lost and what is left"):
            run.count()
    if tally.passed:
        checks.nothing_to_change(operator)


def main() -> int:
    cuts, seed = int(os.environ.get("CUTS") or "30"), int(os.environ.get("SEED") or random.randrange(10**6))
    mode = os.environ.get("MODE") or run_modes.MODES[0]
    if mode not in (*run_modes.MODES, run_modes.MIXED):
        print(f"error: MODE={mode}: expected one of {', '.join((*run_modes.MODES, run_modes.MIXED))}", file=sys.stderr)
        return 2
    if cuts < 1:
        print(f"error: CUTS={cuts}: expected at least 1", file=sys.stderr)
        return 2
    repeat = f"make soak MODE={mode} CUTS={cuts} SEED={seed}"
    print(repeat, flush=True)
    tally = Tally()
    with Lab("soak") as lab:
        operator = Operator.with_hosts(lab, "trixie", os.environ.get("VERSION") or CURRENT, 3, 1)
        try:
            soak(operator, mode, cuts, random.Random(seed), tally)
        except NO_ANSWER as error:
            tally.error += str(error)
        finally:
            if not tally.passed:
                shutil.rmtree(LOGS, ignore_errors=True)
                lab.logs(LOGS)
    print(f"\nResult of {repeat}\n{operator.steps.table()}\n{tally.report()}")
    return 0 if tally.passed else 1


if __name__ == "__main__":
    sys.exit(main())
