"""Inject faults into hosts at random times during an operation."""

import json
import random
import threading
import time
from collections import Counter
from collections.abc import Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from types import TracebackType

from tests.lab import Host
from tests.lab.shell import say
from tests.support.cluster.operator import Operator

Fault = tuple[Callable[[Host], None], Host]
MAX_PER_RUN = 2
"""How often one run gets the same fault at most. More would keep the run from making progress."""


class RandomFaults:
    """Injects each fault `times` times, in random order and at random intervals.

    Each `with` block covers one run. Faults that a run was too short for carry over, so repeat until `exhausted`.
    `baseline` is the duration of an undisturbed run in seconds; the intervals spread the faults over that time.
    """

    def __init__(self, operator: Operator, faults: Sequence[Fault], times: int, baseline: float, rng: random.Random):
        self._operator, self._rng = operator, rng
        self._faults_per_run = MAX_PER_RUN * len(faults)
        self._longest_pause = 1.5 * baseline / self._faults_per_run  # a fault can also cost a reboot
        self._due = [fault for _ in range(times) for fault in rng.sample(list(faults), len(faults))]
        self._injected: list[tuple[float, str]] = []
        self.survived: Counter[str] = Counter()

    @property
    def exhausted(self) -> bool:
        return not self._due

    def __enter__(self) -> RandomFaults:
        self._ended, self._begin, self._injected = threading.Event(), time.time(), []
        self._pool = ThreadPoolExecutor(1)
        self._injecting = self._pool.submit(self._inject)
        return self

    def __exit__(self, kind: type[BaseException] | None, error: BaseException | None, tb: TracebackType | None) -> None:
        self._ended.set()
        self._pool.shutdown()
        self._injecting.result()

    def _inject(self) -> None:
        for fault, host in self._due[: self._faults_per_run]:
            if self._ended.wait(self._rng.uniform(0, self._longest_pause)):
                return
            del self._due[0]
            what = f"{fault.__name__} {host.name}"
            self._injected.append((time.time(), what))
            say(f"{what} {time.time() - self._begin:.1f} s after the start")
            fault(host)

    def report(self) -> None:
        """Print each fault that the last run survived, with its time and the phase that it hit."""
        operations = json.loads(self._operator.first.run("kfctl", "operation", "list", "--output=json"))
        for when, what in self._injected:
            phases = [
                next((phase["title"] for phase in operation["phases"] if (phase["ended"] or when) >= when), "the end")
                for operation in operations
                if operation["created"] < when <= (operation["ended"] or when)
            ]
            say(f"survived {what} at {when - self._begin:.1f} s: {'; '.join(phases) or 'enrolment'}")
            self.survived[what] += 1
