"""Run the journeys that have not passed on this state of the product, and say whether the release suite has.

RESULTS has a file for each journey, product and machine, so that no run and no copy overwrites an earlier failure.
`make gate` also keeps those of the current product in RECORD, which is committed, so that another clone can go on.
`make gate SOURCE=official` has a directory and a record of its own. Neither gate counts a result of the other.
"""

import platform
import time
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path

from msgspec.structs import replace

from tests.tools import record
from tests.tools.record import Result

RESULTS = "build/gate"
RECORD = "tests/gate/results.json"
OFFICIAL_RESULTS = "build/gate-official"
OFFICIAL_RECORD = "tests/gate/results-official.json"
JOURNEY_MINUTES = 90
BUDGET_MINUTES = 180
INTERRUPTED = "interrupted"


@dataclass(frozen=True)
class Route:
    """How to run a journey: Python's `arguments`, and a digest of the journey's own `code`."""

    arguments: tuple[str, ...]
    code: str


class Gate:
    """The journeys, by name, and their results on the product as it is when this object is made."""

    def __init__(self, top: Path, routes: Mapping[str, Route], *, official: bool = False) -> None:
        self._top = top
        self._routes = routes
        self._product = record.digest(top)
        if official:
            self._results = OFFICIAL_RESULTS
            self._record = OFFICIAL_RECORD
            self._title = "The official release suite"
            self._command = "make gate SOURCE=official"
        else:
            self._results = RESULTS
            self._record = RECORD
            self._title = "The release suite"
            self._command = "make gate"

    def result(self, name: str) -> Result | None:
        """Return the journey's latest attempt on this product, here or in RECORD. In a tie, a failure counts."""
        files = [*(self._top / self._results).glob(f"{name}.*.json"), self._top / self._record]
        attempts = []
        for file in files:
            attempt = record.load(file).get(name)
            if attempt is not None and attempt.product == self._product:
                attempts.append(attempt)
        current_code = self._routes[name].code

        def precedence(attempt: Result) -> tuple[int, bool, bool]:
            """A later attempt lists more earlier ones. Among equals, take a failure, then one on the current code."""
            return len(attempt.repeats), attempt.result == "failed", attempt.code == current_code

        return max(attempts, key=precedence, default=None)

    def state(self, name: str) -> str:
        return record.state(self.result(name), self._routes[name].code)

    def run(self, names: Sequence[str], *, again: bool = False, keep: bool = True) -> int:
        """Run these journeys, unless they have passed. Report on the whole gate, and return 0 if these have passed.

        Unless `keep` is false, update RECORD.
        """
        for number, name in enumerate(names, 1):
            if again or self.state(name) != "passed":
                print(f"[{number}/{len(names)}] {name}: ", end="")
                self._run_journey(name)
        results = {}
        for name in self._routes:
            result = self.result(name)
            if result is not None:
                results[name] = result
        self._report(results)
        if keep and results != record.load(self._top / self._record):
            record.write(self._top / self._record, results)
            print(f"{self._record} has changed. Run `make generate`, and commit it with the pages.")
        return 0 if all(self.state(name) == "passed" for name in names) else 1

    def _run_journey(self, name: str) -> None:
        """Run a journey, and write its result to this machine's file for the current product."""
        route = self._routes[name]
        file = self._top / self._results / f"{name}.{self._product}.{platform.node()}.json"
        earlier_failures = self._earlier_failures(name)
        result = Result(
            result="failed",
            commit=record.git(self._top, "rev-parse", "HEAD")[:12],
            code=route.code,
            date=record.today(),
            reason=INTERRUPTED,
            product=self._product,
            repeats=earlier_failures,
        )
        # Write a failure first. It stays if this process dies.
        record.write(file, {name: result})

        log = file.with_name(f"{name}-{len(earlier_failures) + 1}.log")
        started = time.monotonic()
        failure, ran = record.execute(self._top, route.arguments, log, JOURNEY_MINUTES)
        if failure:
            lines = log.read_text(errors="replace").splitlines()
            print(*lines[-150:], f"The hosts' logs are in build/logs/gate-{name}.", sep="\n", flush=True)
            if failed_step := _first_failed_step(lines):
                failure = f"failed in {failed_step}"

        result = replace(result, seconds=round(time.monotonic() - started), reason=failure, ran=ran)
        if record.digest(self._top) != self._product:
            record.write(file, {name: replace(result, reason="the product changed during the run")})
            raise SystemExit("the product has changed since the release suite started; run it again")
        record.write(file, {name: replace(result, result="failed" if failure else "passed")})

    def _earlier_failures(self, name: str) -> tuple[str, ...]:
        """Return the reasons why the journey's attempts on this product have failed so far, oldest first."""
        latest = self.result(name)
        if latest is None:
            return ()
        if latest.reason:
            return (*latest.repeats, latest.reason)
        return latest.repeats

    def _report(self, results: Mapping[str, Result]) -> None:
        print(f"\n{self._title} on product {self._product}:")
        for name in self._routes:
            result = results.get(name)
            details = f"{result.seconds / 60:5.1f} min  {result.reason}" if result else ""
            print(f"  {name:14}{self.state(name):22}{details}".rstrip())
        minutes = sum(result.seconds for result in results.values()) / 60
        print(f"  {'total':36}{minutes:5.1f} min of a budget of {BUDGET_MINUTES}")
        for name, result in results.items():
            if result.repeats:
                print(f"Repeated: {name} ({'; '.join(result.repeats)})")
        if missing := [name for name in self._routes if self.state(name) != "passed"]:
            print(f"{self._title} is not complete. `{self._command}` goes on with: {', '.join(missing)}.")
        else:
            print(f"{self._title} has passed.")


def _first_failed_step(log_lines: Sequence[str]) -> str | None:
    """Return the name of the first cluster or scenario that test_journeys.py has reported as FAILED."""
    for line in log_lines:
        if line.startswith(record.PROGRESS) and "FAILED" in line:
            return line.split()[1]
    return None
