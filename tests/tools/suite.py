"""Run the jobs of a suite one at a time, print the result, and leave it in build/ with the output of each job.

Each job is a process of its own, so that one that hangs or is killed does not end a run of many hours.
"""

import contextlib
import os
import signal
import subprocess
import sys
import time
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path

from tests.lab import Lab, LabError, notes, shell
from tests.support.paths import REPOSITORY
from tests.support.pdeathsig import MORTAL

PYTEST = ("-m", "pytest", "-v", "-s")
REPORT = "report.txt"
GRACE_S = 60
"""The time that an interrupted job has to clean up."""
PROGRESS = "progress: "
"""The start of the lines in a job's output that are shown while it runs."""
LINES_SHOWN = 150
"""The number of lines that are shown from the end of a failed job's output."""


@dataclass(frozen=True)
class Job:
    """A run of Python with `arguments` and more variables in its `environment`, which fails after `minutes`."""

    name: str
    arguments: tuple[str, ...]
    minutes: float
    environment: Mapping[str, str] = field(default_factory=dict)


@dataclass(frozen=True)
class Outcome:
    """How a job has ended. `failure` is None if it has passed. `ran` has the hosts and versions that its labs had."""

    failure: str | None
    seconds: float
    ran: dict[str, list[str]]


def run_job(job: Job, log: Path) -> Outcome:
    """Run a job with its output in `log`, and remove the labs that it has left."""
    started = time.monotonic()
    noted = log.with_suffix(".notes")
    noted.write_text("")
    with log.open("w") as output:
        process = subprocess.Popen(
            [*MORTAL, sys.executable, "-u", *job.arguments],
            cwd=REPOSITORY,
            env={**os.environ, **job.environment, notes.VARIABLE: str(noted)},
            stdin=subprocess.DEVNULL,
            stdout=output,
            stderr=output,
            start_new_session=True,
        )
    try:
        failure = _follow(process, log, job.minutes)
    finally:
        _stop(process)
        ran = notes.read(noted)
        noted.unlink()
        _remove_labs(ran.pop("lab", []))
    return Outcome(failure, time.monotonic() - started, ran)


def _follow(process: subprocess.Popen[bytes], log: Path, minutes: float) -> str | None:
    """Show the progress until the process ends. Return why it failed, or None."""
    deadline = time.monotonic() + minutes * 60
    unfinished_line = ""
    with log.open(errors="replace") as output:
        while True:
            with contextlib.suppress(subprocess.TimeoutExpired):
                process.wait(min(1, deadline - time.monotonic()))
            *lines, unfinished_line = (unfinished_line + output.read()).split("\n")
            for line in lines:
                if line.startswith(PROGRESS):
                    print(f"  {line.removeprefix(PROGRESS)}", flush=True)
            if process.returncode == 0:
                return None
            if process.returncode is not None:
                return f"exit code {process.returncode}"
            if time.monotonic() > deadline:
                return f"did not finish in {minutes:g} minutes"


def _stop(process: subprocess.Popen[bytes]) -> None:
    """Interrupt a process that still runs, and kill what is left of its group."""
    process.send_signal(signal.SIGINT)
    with contextlib.suppress(subprocess.TimeoutExpired):
        process.wait(GRACE_S)
    with contextlib.suppress(ProcessLookupError):
        os.killpg(process.pid, signal.SIGKILL)
    process.wait()


def _remove_labs(names: Sequence[str]) -> None:
    for name in names:
        try:
            with Lab(name):  # removes what a killed job has left
                pass
        except LabError as error:
            print(f"cannot remove a lab: {error}; run `make lab-down LAB={name}`", flush=True)


def _describe(outcome: Outcome | None) -> str:
    if outcome is None:
        return "not finished"
    duration = f"{outcome.seconds / 60:5.1f} min"
    if outcome.failure:
        return f"FAILED {duration}  {outcome.failure}"
    return f"passed {duration}"


def _unpassed(outcomes: Mapping[str, Outcome | None]) -> list[str]:
    return [name for name, outcome in outcomes.items() if outcome is None or outcome.failure]


def _report(title: str, commit: str, outcomes: Mapping[str, Outcome | None]) -> str:
    """Return the text of a report. A job whose outcome is None has not finished."""
    lines = [f"{title}, at commit {commit}:"]
    width = max(map(len, outcomes))
    tested: dict[str, set[str]] = {}
    for name, outcome in outcomes.items():
        lines.append(f"  {name:{width}}  {_describe(outcome)}")
        if outcome is not None and not outcome.failure:
            for subject, values in outcome.ran.items():
                tested.setdefault(subject, set()).update(values)
    for subject, seen in sorted(tested.items()):
        lines.append(f"Passed with {subject}: {'; '.join(sorted(seen))}")
    if unpassed := _unpassed(outcomes):
        lines.append(f"{title} has not passed: {' '.join(unpassed)}")
    else:
        lines.append(f"{title} has passed.")
    return "\n".join(lines) + "\n"


def _commit() -> str:
    """Return the checked-out commit, with "-dirty" after it if files have changed."""
    try:
        return shell.run("git", "describe", "--always", "--dirty", cwd=REPOSITORY).strip()
    except LabError:
        return "unknown"  # a source archive has no history


def run(title: str, jobs: Sequence[Job], directory: Path, runner: Callable[[Job, Path], Outcome] = run_job) -> int:
    """Run all jobs with `runner`, also after a failure. Return the exit code: 0, 1, or 130 after an interruption."""
    commit = _commit()
    outcomes: dict[str, Outcome | None] = {job.name: None for job in jobs}
    report = directory / REPORT
    directory.mkdir(parents=True, exist_ok=True)
    try:
        for number, job in enumerate(jobs, 1):
            # If this process is killed, the report must not be that of an earlier run.
            report.write_text(_report(title, commit, outcomes))
            log = directory / f"{job.name.removeprefix('tests/').removesuffix('.py').replace('/', '-')}.log"
            print(f"[{number}/{len(jobs)}] {job.name}: started at {time.strftime('%X')}, output in {log}", flush=True)
            outcome = runner(job, log)
            outcomes[job.name] = outcome
            if outcome.failure:
                print(*log.read_text(errors="replace").splitlines()[-LINES_SHOWN:], sep="\n")
            print(f"  {_describe(outcome)}", flush=True)
        code = 1 if _unpassed(outcomes) else 0
    except KeyboardInterrupt:
        code = 130
    text = _report(title, commit, outcomes)
    report.write_text(text)
    print(f"\nWrote {report}.\n{text}", end="")
    return code


def interrupt_on_signals() -> None:
    """Raise KeyboardInterrupt at SIGTERM, and at SIGINT, which a background job of a shell would otherwise ignore."""
    for number in (signal.SIGINT, signal.SIGTERM):
        signal.signal(number, signal.default_int_handler)
