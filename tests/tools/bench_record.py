"""make bench-release: run the benchmarks of docs/measured.md, and replace their figures in tests/bench/results.json."""

import argparse
import json
import os
import platform
import sys
from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any

import kubefort
import msgspec

from tests.support.cluster.dead_host import Loss, summary
from tests.support.paths import REPOSITORY
from tests.tools import bench_tables, suite
from tests.tools.bench_tables import BENCHMARKS, Benchmark, Figures, Measurement
from tests.tools.suite import Job, Outcome

LIMIT_MINUTES = 60
SETTINGS = (
    *("MODE", "VERSION", "SEED", "STEP", "HOSTS", "MINUTES", "ROLLBACK_MINUTES", "ATTACKS", "ALONE"),
    *("CLUSTERS", "CLUSTER", "JOBS", "REJUDGE"),
)
"""Variables that would change what a benchmark measures, as do those that start with BENCH_."""


def figures_of(benchmark: Benchmark, line: dict[str, Any]) -> Figures:
    """Return the figures that the pages show, from the benchmark's last line of JSON."""
    values = dict(line)
    if benchmark.name == "upgrade":
        for tool, details in line["details"].items():
            values[f"{tool}_requests"] = sum(details["requests"].values())
    if benchmark.name == "dead-host":
        losses = [Loss(row["host"], **row["peer"]) for row in line["rows"]]
        for key, gap in summary(losses).items():
            values[f"peer_{key}"] = gap
    return {key: values[key] for key in benchmark.keys}


def machine() -> str:
    """Describe this machine, such as "2 cores, 24 GB of memory and Debian 12"."""
    memory = os.sysconf("SC_PHYS_PAGES") * os.sysconf("SC_PAGE_SIZE")
    release = platform.freedesktop_os_release()
    system = f"{release['NAME'].split()[0]} {release.get('VERSION_ID', '')}".strip()
    return f"{os.process_cpu_count()} cores, {memory / 2**30:.0f} GB of memory and {system}"


def _save(results: Path, name: str, figures: Figures) -> None:
    measurements = bench_tables.load(results)
    measurements[name] = Measurement(kubefort.__version__, machine(), figures)
    results.write_bytes(msgspec.json.format(msgspec.json.encode(measurements)) + b"\n")


def run(benchmarks: Sequence[Benchmark], results: Path, directory: Path) -> int:
    """Run the benchmarks, and save the figures of each complete run in `results`. Return the exit code."""
    by_name = {benchmark.name: benchmark for benchmark in benchmarks}

    def measure(job: Job, log: Path) -> Outcome:
        benchmark = by_name[job.name]
        outcome = suite.run_job(job, log)
        lines = [line for line in log.read_text(errors="replace").splitlines() if line.startswith('{"bench": ')]
        if not lines:
            return replace(outcome, failure=outcome.failure or "no line of JSON")
        # A bad figure is saved too. Otherwise the pages would keep an older and better one.
        if not outcome.failure or benchmark.exits_on_bad_figure:
            _save(results, benchmark.name, figures_of(benchmark, json.loads(lines[-1])))
        return outcome

    jobs = []
    for name, benchmark in by_name.items():
        module = f"tests.bench.{name.replace('-', '_')}"
        jobs.append(Job(name, ("-m", module), LIMIT_MINUTES, benchmark.settings))
    return suite.run("The run of the benchmarks", jobs, directory, measure)


def main() -> int:
    known = {benchmark.name: benchmark for benchmark in BENCHMARKS}
    parser = argparse.ArgumentParser(prog="python -m tests.tools.bench_record", description=__doc__)
    parser.add_argument("only", nargs="*", help="run only these benchmarks")
    options = parser.parse_args()
    if unknown := [name for name in options.only if name not in known]:
        parser.error(f"cannot run {unknown[0]}: expected some of {', '.join(known)}")
    if changed := [key for key, value in os.environ.items() if value and (key in SETTINGS or key.startswith("BENCH_"))]:
        parser.error(f"cannot run the benchmarks: {changed[0]} changes what they measure; unset it")
    code = run([known[name] for name in options.only or known], bench_tables.RESULTS, REPOSITORY / "build/bench")
    bench_tables.main(check=False)
    return code


if __name__ == "__main__":
    suite.interrupt_on_signals()
    sys.exit(main())
