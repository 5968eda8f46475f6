"""make bench-years: the real kfctl and coordinator keep a simulated cluster for three years, on a virtual clock.

Every month has a replaced host, and every fourth a minor upgrade, from 1.29 to 1.38. The schedules install a patch
every month, reboot each host every week, and save a snapshot every day. Certificates expire unless they are renewed.
The years pass twice: with three coordinators, and with one that never restarts. Each field is from the worse run.
    needed_a_person: Commands that failed, and weeks or months that ended with a finding of `kfctl doctor`, a missed
        patch or reboot, or a broken promise of the explorer. A person then follows doctor.
    growth: The largest of growth_files, growth_records and growth_memory. Each is the coordinator's size at the end,
        divided by its size after a third of the time. The audit log does not count.
    bundles: The most that a coordinator has at the end.
    unrestorable: Kept snapshots that `kfctl etcd snapshot verify` or `kfctl restore --dry-run` refuses at the end.
docs/testing.md lists the simulation's limits.

Variables: MONTHS=36. COORDINATORS=3,1 chooses the runs. VERBOSE=1 prints the sizes of all parts every month.
"""

import json
import math
import os
import sys
import tempfile
import time
from collections import deque
from concurrent.futures import ProcessPoolExecutor
from dataclasses import asdict, dataclass, field
from functools import partial
from pathlib import Path

from kubefort.system import paths
from kubefort_coordinator.lifecycle.backups.records import SNAPSHOT_TABLE

from tests.bench import years_sizes
from tests.bench.years_cluster import DAY_S, AgingSimulation, simulated
from tests.bench.years_sizes import Sizes
from tests.explore import steps
from tests.explore.etcd import minor
from tests.explore.operator import Operator
from tests.explore.process import HostProcess
from tests.explore.promises import Violation

WEEK_S = 7 * DAY_S
MONTH_S = 365 * DAY_S / 12
MONTHS_PER_MINOR = 4
GROWTH_GOAL = 1.2


@dataclass
class Run:
    """The result of one cluster.

    Attributes:
        stops: Why it needed a person.
        refused: Snapshot → why it cannot be restored.
        growth: "files", "records" and "memory" → the ratio of their sizes.
        grown: Each of their parts that grew by more than GROWTH_GOAL → its two sizes in bytes.
        upgrades, replacements, reboots, renewals: How many succeeded. `snapshots` are kept at the end.
    """

    coordinators: int
    version: str = ""
    stops: list[str] = field(default_factory=list)
    refused: dict[str, str] = field(default_factory=dict)
    bundles: int = 0
    growth: dict[str, float] = field(default_factory=dict)
    grown: dict[str, tuple[int, int]] = field(default_factory=dict)
    upgrades: int = 0
    replacements: int = 0
    reboots: int = 0
    renewals: int = 0
    snapshots: int = 0
    cpu_s: float = 0.0


class Owner:
    """The person who starts the minor upgrades and replacements, and notes in `result` whatever else is needed."""

    def __init__(self, simulation: AgingSimulation, result: Run) -> None:
        self._simulation = simulation
        self._result = result
        self._began = simulation.loop.now
        self._weeks = 0
        # cp1 and w1 stay, so that their files and certificates get old.
        self._to_replace = deque(("w2", "cp2", "cp3"))

    def live(self, month: int) -> None:
        """Live through a month, counted from 1. Its work is done in the middle, and doctor is asked at the end."""
        patch = f"v1.{minor(self._version)}.{month}"
        self._simulation.publish(patch)
        self._wait_until(self._began + (month - 0.5) * MONTH_S)
        if self._version == patch:
            self._result.upgrades += 1
        else:
            self._note(f"the schedule has not installed {patch}")
        self._replace_host(month)
        if month % MONTHS_PER_MINOR == 0:
            self._upgrade(f"v1.{minor(self._version) + 1}.0")
        self._wait_until(self._began + month * MONTH_S)
        if not self.ask_doctor():
            self._follow_doctor()

    @property
    def _version(self) -> str:
        return self._simulation.coordinator.records.require_cluster().cluster.kubernetes_version

    def _wait_until(self, end: float) -> None:
        simulation = self._simulation
        while (week_end := self._began + (self._weeks + 1) * WEEK_S) <= end:
            simulation.loop.run_for(max(0.0, week_end - simulation.loop.now))
            self._end_week()
        simulation.loop.run_for(max(0.0, end - simulation.loop.now))
        simulation.settle()

    def _end_week(self) -> None:
        """Check that every host has had its reboot, and give each a reason for the next one."""
        simulation = self._simulation
        self._weeks += 1
        try:
            simulation.promises.check()
        except Violation as violation:
            self._note(str(violation))
            simulation.promises.forget()
        if missed := [host.name for host in simulation.hosts if host.reboot_required]:
            self._note(f"the schedule has not rebooted {', '.join(missed)}")
        for host in simulation.hosts:
            host.reboot_required = (f"the kernel of week {self._weeks}",)
        simulation.changed()

    def _upgrade(self, version: str) -> None:
        with tempfile.TemporaryDirectory() as directory:
            self._simulation.release(version, Path(directory))
            has_bundle = self._command("bundle", "add", directory)
        if has_bundle and self._command("upgrade", "apply", version) and self._version == version:
            self._result.upgrades += 1

    def _replace_host(self, month: int) -> None:
        """Replace a host with one of a new name: in odd months as planned work, and in even ones after it has died."""
        simulation = self._simulation
        old = simulation.host(self._to_replace.popleft())
        role = simulation.coordinator.records.require_host(old.name).role
        new_name = f"{role}-{month:02}"
        self._to_replace.append(new_name)
        if month % 2:
            is_replaced = self._join(new_name, role) and self._command("node", "remove", old.name)
        else:
            old.lost = True
            simulation.power_off(old)
            simulation.loop.run_for(1800.0)
            is_removed = self._command("node", "remove", old.name, "--force", "--no-drain")
            is_replaced = is_removed and self._join(new_name, role)
        if is_replaced:
            self._result.replacements += 1
            self._result.reboots += old.boots - 1
            simulation.scrap(old)

    def _join(self, name: str, role: str) -> bool:
        created = self._simulation.kfctl("token", "create", f"--role={role}")
        is_accepted = created.exit_code == 0 and steps.join(self._simulation, name, created.stdout)
        return self._wait_for_success(f"the join of {name}", is_accepted=is_accepted)

    def _command(self, *arguments: str) -> bool:
        is_accepted = steps.kfctl(self._simulation, *arguments)
        return self._wait_for_success(f"kfctl {' '.join(arguments)}", is_accepted=is_accepted)

    def _wait_for_success(self, what: str, *, is_accepted: bool) -> bool:
        """Return whether a request was accepted, and all operations have then succeeded. If not, follow doctor."""
        simulation = self._simulation
        problems = [] if is_accepted else [simulation.output]
        simulation.settle()
        for state in simulation.operations:
            if state.status not in ("succeeded", "aborted") and not state.superseded_by:
                problems.append(f"{state.id} is {state.status}: {state.error}")
        if problems:
            self._note(f"{what}: {'; '.join(problems)}")
            self._follow_doctor()
        return not problems

    def ask_doctor(self) -> bool:
        """Return whether doctor finds nothing, and the simulated cluster is healthy in truth."""
        operator = Operator(self._simulation)
        # A host may be waiting for its window. `_end_week` notices a reboot that does not come.
        findings = [finding for finding in operator.doctor() if finding.reason != "RebootRequired"]
        problems = [f"{finding.reason}: {finding.message} ({finding.detail})" for finding in findings]
        problems += self._simulation.promises.unhealthy()
        if problems:
            self._note("; ".join(problems))
        return not problems

    def _follow_doctor(self) -> None:
        try:
            Operator(self._simulation).recover()
        except Violation as violation:
            self._note(f"doctor's fixes have not helped: {violation}")
            self._simulation.promises.forget()

    def _note(self, problem: str) -> None:
        day = (self._simulation.loop.now - self._began) / DAY_S
        self._result.stops.append(f"day {day:.0f}: {problem[-600:]}")
        say(self._result.stops[-1])


def refused_snapshots(simulation: AgingSimulation) -> dict[str, str]:
    """Return snapshot → refusal, for each kept snapshot that cannot be decrypted and verified, or not be restored."""
    refused = {}
    for snapshot in SNAPSHOT_TABLE.all(simulation.coordinator.records):
        restore = simulation.kfctl("restore", "--snapshot", snapshot.name, "--discard-current-data", "--dry-run")
        verify = simulation.kfctl("etcd", "snapshot", "verify", snapshot.name)
        for result in (verify, restore):
            if result.exit_code != 0:
                refused[snapshot.name] = result.output[-300:]
    return refused


def most_bundles(simulation: AgingSimulation) -> int:
    """Return the number of bundles on the coordinator's host that has the most."""
    directories = [HostProcess(simulation, host).path(paths.COORDINATOR / "bundles") for host in simulation.keepers]
    return max(len(list(directory.iterdir())) for directory in directories)


def compare(early: Sizes, late: Sizes, result: Run) -> None:
    """Put the ratios of the sizes, and the parts that have grown, into `result`."""
    for name, before, after in zip(Sizes._fields, early, late, strict=True):
        result.growth[name] = round(after.total() / before.total(), 2)
        for part, size in after.items():
            if size > GROWTH_GOAL * before[part]:
                result.grown[f"{name}/{part}"] = (before[part], size)


def run(coordinators: int, months: int) -> Run:
    """Take one cluster through the months."""
    result = Run(coordinators)
    cpu_before = time.process_time()
    with simulated(apart=coordinators == 1) as simulation:
        owner = Owner(simulation, result)
        for month in range(1, months + 1):
            owner.live(month)
            say(f"{coordinators} coordinators: month {month} after {time.process_time() - cpu_before:.0f} CPU s")
            if month == math.ceil(months / 3):
                early = years_sizes.measure(simulation)
            if os.environ.get("VERBOSE"):
                say(json.dumps(years_sizes.measure(simulation)._asdict()))
        compare(early, years_sizes.measure(simulation), result)
        result.version = simulation.coordinator.records.require_cluster().cluster.kubernetes_version
        result.bundles = most_bundles(simulation)
        result.reboots += sum(host.boots - 1 for host in simulation.hosts)
        result.renewals = simulation.renewals
        result.snapshots = len(SNAPSHOT_TABLE.all(simulation.coordinator.records))
        result.refused = refused_snapshots(simulation)
    result.cpu_s = round(time.process_time() - cpu_before, 1)
    return result


def say(text: str) -> None:
    print(text, file=sys.stderr, flush=True)


def summary(runs: list[Run]) -> dict[str, object]:
    """Return the worst figure of the runs for each field."""
    growth = {f"growth_{name}": max(run.growth[name] for run in runs) for name in Sizes._fields}
    return {
        "needed_a_person": max(len(run.stops) for run in runs),
        "growth": max(growth.values()),
        **growth,
        "bundles": max(run.bundles for run in runs),
        "unrestorable": max(len(run.refused) for run in runs),
        "runs": [asdict(run) for run in runs],
    }


def main() -> int:
    months = int(os.environ.get("MONTHS") or 36)
    counts = [int(count) for count in (os.environ.get("COORDINATORS") or "3,1").split(",")]
    with ProcessPoolExecutor(len(counts)) as pool:
        runs = list(pool.map(partial(run, months=months), counts))
    print(json.dumps({"bench": "years", "months": months, **summary(runs)}))
    return 0


if __name__ == "__main__":
    sys.exit(main())
