"""make bench-release: run the headline benchmarks, and keep each one's last line of JSON in tests/bench/results.json.

A benchmark that is recorded for this product does not run again, so the same command continues after an interruption.
"""

import argparse
import json
import os
import sys
import time
from collections.abc import Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any
from unittest.mock import patch

import msgspec

from tests.support.paths import REPOSITORY
from tests.tools import record

RECORD = "tests/bench/results.json"
LIMIT_MINUTES = 60
SETTINGS = (
    *record.SETTINGS,
    *("HOSTS", "MINUTES", "ROLLBACK_MINUTES", "ATTACKS", "ALONE"),
    *("CLUSTERS", "CLUSTER", "JOBS", "REJUDGE"),
)
"""Variables that would change what a benchmark measures, as do those that start with BENCH_."""


@dataclass(frozen=True)
class Benchmark:
    """A module of tests/bench, by the name in its make target, and the variables with which a release runs it.

    With `fails_on_missed_goal`, its exit code is 1 also after a complete run that has missed a goal.
    """

    name: str
    settings: dict[str, str] = field(default_factory=dict)
    fails_on_missed_goal: bool = False

    @property
    def command(self) -> str:
        return " ".join([*map("=".join, self.settings.items()), f"make bench-{self.name}"])


HEADLINE = (
    Benchmark("upgrade"),
    Benchmark("dead-host"),
    Benchmark("blackout"),
    Benchmark("bootstrap", {"BENCH_ROUNDS": "3"}),
    Benchmark("idle", {"BENCH_SECONDS": "90"}),
    Benchmark("busy"),
    Benchmark("tenant", {"ALONE": "0"}),
    Benchmark("rollouts", {"SEED": "139"}, fails_on_missed_goal=True),
)


class Measurement(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """A benchmark's last run. `product` is the digest that the release suite records too, and `line` is its JSON.

    `replaced` counts the earlier results for the same product, which this one has replaced.
    """

    date: str
    command: str
    product: str
    seconds: int
    line: dict[str, Any]
    replaced: int = 0


def load(top: Path) -> dict[str, Measurement]:
    file = top / RECORD
    return msgspec.json.decode(file.read_bytes(), type=dict[str, Measurement]) if file.exists() else {}


def _measure(top: Path, benchmark: Benchmark, product: str) -> str:
    """Run and record one benchmark. Return why it failed, and whether it is recorded, or ""."""
    log, started = top / "build/results/bench" / f"{benchmark.name}.log", time.monotonic()
    with patch.dict(os.environ, benchmark.settings):
        failure, _ = record.execute(top, ("-m", f"tests.bench.{benchmark.name.replace('-', '_')}"), log, LIMIT_MINUTES)
    if record.digest(top) != product:  # the package was built before this run
        raise SystemExit("the product has changed since the benchmarks started; run them again")
    lines = [line for line in log.read_text(errors="replace").splitlines() if line.startswith('{"bench": ')]
    # A bad figure is recorded too. Otherwise the pages would keep an older and better one.
    is_complete = bool(lines) and (not failure or benchmark.fails_on_missed_goal)
    if not is_complete:
        return f"failed, and not recorded: {failure or 'no line of JSON'}"
    seconds = round(time.monotonic() - started)
    recorded = load(top)
    last = recorded.get(benchmark.name)
    replaced = last.replaced + 1 if last and last.product == product else 0
    measurement = Measurement(record.today(), benchmark.command, product, seconds, json.loads(lines[-1]), replaced)
    record.write(top / RECORD, recorded | {benchmark.name: measurement})
    print(f"  recorded after {seconds / 60:.1f} min", flush=True)
    if failure:
        return f"recorded, but it has missed a goal or left something unmeasured: {failure}"
    return ""


def run(top: Path, chosen: Sequence[Benchmark], *, again: bool = False) -> int:
    """Run the benchmarks that are not recorded for this product, and return the exit code."""
    product, failed = record.digest(top), []
    for number, benchmark in enumerate(chosen, 1):
        print(f"[{number}/{len(chosen)}] {benchmark.name}: ", end="")
        last = load(top).get(benchmark.name)
        if last and (last.product, last.command) == (product, benchmark.command) and not again:
            print("recorded for this product; AGAIN=1 runs it")
        elif failure := _measure(top, benchmark, product):
            print(f"  {failure}", flush=True)
            failed.append(benchmark.name)
    print(f"Failed: {' '.join(failed)}" if failed else "Nothing failed.")
    print(f"If {RECORD} has changed, run `make generate`, and commit it with the pages.")
    return 1 if failed else 0


def main() -> int:
    known = {each.name: each for each in HEADLINE}
    parser = argparse.ArgumentParser(prog="python -m tests.tools.bench_record", description=__doc__)
    parser.add_argument("only", nargs="*", help="run only these benchmarks")
    parser.add_argument("--again", action="store_true", help="also run what is recorded")
    options = parser.parse_args()
    if unknown := [name for name in options.only if name not in known]:
        parser.error(f"cannot run {unknown[0]}: expected some of {', '.join(known)}")
    if changed := [key for key, value in os.environ.items() if value and (key in SETTINGS or key.startswith("BENCH_"))]:
        parser.error(f"cannot record the benchmarks: {changed[0]} changes what they measure; unset it")
    chosen = [known[name] for name in options.only or known]
    return record.interruptible(lambda: run(REPOSITORY, chosen, again=options.again))


if __name__ == "__main__":
    sys.exit(main())
