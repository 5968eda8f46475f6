"""Faults that strike hosts at random instants while something goes on."""

from __future__ import annotations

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

Strike = tuple[Callable[[Host], None], Host]
A_RUN = 2
"""How often a run is struck by the same at most: more would only keep it at its beginning."""


class Storm:
    """Every strike `times` times, in an order and after pauses of chance; as a context manager it strikes one run.

    What a run was too short for strikes the next one: run until `over`. `usual` is how many seconds an undisturbed run
    takes: the pauses are such that all of it is struck.
    """

    def __init__(self, operator: Operator, strikes: Sequence[Strike], times: int, usual: float, chance: random.Random):
        self._operator, self._chance = operator, chance
        self._a_run = A_RUN * len(strikes)
        self._longest_pause = 1.5 * usual / self._a_run  # each costs a boot as well
        self._due = [strike for _ in range(times) for strike in chance.sample(list(strikes), len(strikes))]
        self._struck: list[tuple[float, str]] = []
        self.survived: Counter[str] = Counter()

    @property
    def over(self) -> bool:
        return not self._due

    def __enter__(self) -> Storm:
        self._ended, self._begin, self._struck = threading.Event(), time.time(), []
        self._pool = ThreadPoolExecutor(1)
        self._striking = self._pool.submit(self._strike)
        return self

    def __exit__(self, kind: type[BaseException] | None, error: BaseException | None, tb: TracebackType | None) -> None:
        self._ended.set()
        self._pool.shutdown()
        self._striking.result()

    def _strike(self) -> None:
        for fault, host in self._due[: self._a_run]:
            if self._ended.wait(self._chance.uniform(0, self._longest_pause)):
                return
            del self._due[0]
            what = f"{fault.__name__} {host.name}"
            self._struck.append((time.time(), what))
            say(f"{what} {time.time() - self._begin:.1f} s after the beginning")
            fault(host)

    def tell(self) -> None:
        """Say what the last run, which ended well, survived: each strike with its second and the phase it struck."""
        operations = json.loads(self._operator.first.run("kfctl", "operation", "list", "--output=json"))
        for when, what in self._struck:
            phases = [
                next((phase["title"] for phase in operation["phases"] if (phase["ended"] or when) >= when), "its end")
                for operation in operations
                if operation["created"] < when <= (operation["ended"] or when)
            ]
            say(f"survived {what} at {when - self._begin:.1f} s: {'; '.join(phases) or 'enrolment'}")
            self.survived[what] += 1
