"""Run the extended suite one entry at a time, and keep each entry's last result in tests/results.json.

An entry is a test file, the slow tests of a directory in tests/integration, the fuzzer or the soak test. Its code is
PRODUCT and its own path. A result counts for as long as that code does not change. The tests' helpers are not part of
it: a repair of the lab does not undo what the product did in an earlier run.
"""

import argparse
import collections
import contextlib
import fcntl
import hashlib
import os
import signal
import subprocess
import sys
import time
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Literal

import msgspec

from tests.lab import Lab, LabError, notes, shell
from tests.support.paths import REPOSITORY
from tests.support.pdeathsig import MORTAL

RECORD = "tests/results.json"
PRODUCT = ("proto", "agent", "coordinator", "packaging")
SETTINGS = (
    *("CUTS", "MODE", "VERSION", "INPUTS", "SEED", "STEP", "PYTEST_ADDOPTS"),
    *("KUBEFORT_KILLS", "KUBEFORT_INSTANTS", "KUBEFORT_CELLS", "KUBEFORT_ROUND", "KUBEFORT_SPARE", "KUBEFORT_SEED"),
)
"""Variables that change what an entry tests. A run with one of them is not recorded."""
PYTEST = ("-m", "pytest", "-p", "tests.tools.record_plugin", "-v", "-s")
GRACE_S = 60
"""The time that an interrupted entry has to clean up."""
PROGRESS = "progress: "
"""The start of the lines in an entry's output that are shown while it runs."""


class Result(msgspec.Struct, frozen=True, forbid_unknown_fields=True, omit_defaults=True):
    """An entry's last result. `code` is the digest of its code, and `ran` is what tests/lab/notes.py observed.

    A journey of the gate also has the digest of the `product`, and in `repeats` how each earlier attempt on it ended.
    """

    result: Literal["passed", "failed"]
    commit: str
    code: str
    date: str
    seconds: int = 0
    reason: str = ""
    ran: dict[str, list[str]] = {}
    product: str = ""
    repeats: tuple[str, ...] = ()


@dataclass(frozen=True)
class Entry:
    """`suite` is the make target, and `arguments` are those of Python."""

    path: str
    suite: str
    arguments: tuple[str, ...]


def entries(top: Path) -> list[Entry]:
    """Return all entries."""

    def tests(path: Path, *more: str) -> Entry:
        name = str(path.relative_to(top))
        return Entry(name, "extended", (*PYTEST, "--timeout=2400", *more, name))

    files = [*top.glob("tests/e2e/**/test_*.py"), *top.glob("tests/parity/test_*.py")]
    slow = {
        top.joinpath(*path.relative_to(top).parts[:3])
        for path in top.glob("tests/integration/**/*.py")
        if "mark.slow" in path.read_text()
    }
    fuzz = [f"--{name.lower()}={os.environ[name]}" for name in ("INPUTS", "SEED") if os.environ.get(name)]
    return [
        *(tests(path) for path in sorted(files)),
        *(tests(path, "-m", "slow") for path in sorted(slow)),
        Entry("tests/fuzz", "fuzz", ("-m", "tests.fuzz.campaign", *fuzz)),
        Entry("tests/tools/soak.py", "soak", ("-m", "tests.tools.soak")),
    ]


def git(top: Path, *arguments: str) -> str:
    return shell.run("git", "--no-optional-locks", *arguments, cwd=top).strip()


def digest(top: Path, *paths: str) -> str:
    """Return the digest of the files in PRODUCT and in `paths`, committed or not, that git does not ignore."""
    listed = git(top, "ls-files", "-z", "--cached", "--others", "--exclude-standard", "--", *PRODUCT, *paths)
    found = hashlib.sha256()
    for name in sorted({*listed.split("\0")}):
        if (top / name).is_file():
            found.update(f"{name} {hashlib.sha256((top / name).read_bytes()).hexdigest()}\n".encode())
    return found.hexdigest()[:16]


def load(file: Path) -> dict[str, Result]:
    return msgspec.json.decode(file.read_bytes(), type=dict[str, Result]) if file.exists() else {}


def write(file: Path, results: Mapping[str, msgspec.Struct]) -> None:
    """Replace a file of results atomically."""
    lines = (f' "{name}": {msgspec.json.encode(results[name]).decode()}' for name in sorted(results))
    file.parent.mkdir(parents=True, exist_ok=True)
    fresh = file.with_name(f"{file.name}.new")
    with fresh.open("w") as handle:
        print("{", ",\n".join(lines), "}", sep="\n", file=handle, flush=True)
        os.fsync(handle.fileno())
    fresh.replace(file)


def save(top: Path, entry: Entry, result: Result) -> None:
    """Replace one result, and drop those of deleted files."""
    directory = os.open(top / "tests", os.O_RDONLY)
    try:
        fcntl.flock(directory, fcntl.LOCK_EX)  # two suites can run at the same time
        results = load(top / RECORD) | {entry.path: result}
        write(top / RECORD, {path: each for path, each in results.items() if (top / path).exists()})
    finally:
        os.close(directory)


def state(result: Result | None, code: str) -> str:
    if result is None:
        return "never run"
    return "passed on older code" if result.result == "passed" and result.code != code else result.result


def today() -> str:
    return time.strftime("%Y-%m-%d", time.gmtime())


def _follow(process: subprocess.Popen[bytes], log: Path, minutes: float) -> str:
    """Show the progress until the process ends. Return why it failed, or ""."""
    end, partial = time.monotonic() + minutes * 60, ""
    with log.open(errors="replace") as output:
        while True:
            with contextlib.suppress(subprocess.TimeoutExpired):
                process.wait(1)
            *lines, partial = (partial + output.read()).split("\n")
            for line in (line for line in lines if line.startswith(PROGRESS)):
                print(f"  {line.removeprefix(PROGRESS)}", flush=True)
            if process.returncode is not None:
                return f"exit code {process.returncode}" if process.returncode else ""
            if time.monotonic() > end:
                return f"did not finish in {minutes:g} minutes"


def execute(top: Path, arguments: Sequence[str], log: Path, minutes: float) -> tuple[str, dict[str, list[str]]]:
    """Run Python with `arguments`, and remove its labs. Return why it failed, or "", and what the lab observed."""
    log.parent.mkdir(parents=True, exist_ok=True)
    print(f"started at {time.strftime('%H:%M:%S')}, output in {log.relative_to(top)}", flush=True)
    noted = log.with_suffix(".notes")
    noted.write_text("")
    with log.open("w") as output:
        process = subprocess.Popen(
            [*MORTAL, sys.executable, "-u", *arguments],
            cwd=top,
            env=os.environ | {notes.VARIABLE: str(noted)},
            stdin=subprocess.DEVNULL,
            stdout=output,
            stderr=output,
            start_new_session=True,
        )
    try:
        failure = _follow(process, log, minutes)
    finally:
        process.send_signal(signal.SIGINT)
        with contextlib.suppress(subprocess.TimeoutExpired):
            process.wait(GRACE_S)
        with contextlib.suppress(ProcessLookupError):
            os.killpg(process.pid, signal.SIGKILL)
        process.wait()
        ran = notes.read(noted)
        for name in ran.pop("lab", []):
            try:
                with Lab(name):  # removes what a killed run left
                    pass
            except LabError as error:
                print(f"cannot remove a lab: {error}; run `make lab-down LAB={name}`", flush=True)
    return failure, ran


def run(top: Path, chosen: Sequence[Entry], again: bool = False, minutes: float = 180) -> int:
    """Run the entries that have not passed on this code, and return the exit code."""
    # The package was built before this call, so later changes must not be credited with a result.
    commit, codes = git(top, "rev-parse", "HEAD")[:12], {entry: digest(top, entry.path) for entry in chosen}
    settings = [name for name in SETTINGS if os.environ.get(name)]
    failed = []
    for number, (entry, code) in enumerate(codes.items(), 1):
        print(f"[{number}/{len(codes)}] {entry.path}: ", end="")
        if state(load(top / RECORD).get(entry.path), code) == "passed" and not (again or settings):
            print("passed, says the record; AGAIN=1 runs it")
            continue
        log = top / "build/results" / f"{entry.path.removeprefix('tests/').removesuffix('.py')}.log"
        started = time.monotonic()
        failure, ran = execute(top, entry.arguments, log, minutes)
        seconds = round(time.monotonic() - started)
        result = Result("failed" if failure else "passed", commit, code, today(), seconds, failure, ran)
        if settings or digest(top, entry.path) != code:
            print(f"  not recorded: {f'{settings[0]} is set' if settings else 'its code changed during this run'}")
        else:
            save(top, entry, result)
        last = log.read_text(errors="replace").strip().rpartition("\n")[2].strip("= ")
        print(f"  {result.result} after {seconds} s{failure and f' ({failure})'}: {last}", flush=True)
        if failure:
            failed.append(entry.path)
    print(f"Failed: {' '.join(failed)}" if failed else "Nothing failed.")
    print(f"If {RECORD} has changed, run `make generate`, and commit it with the pages.")
    return 1 if failed else 0


def status(top: Path) -> None:
    """Print each entry's last result, and the hours that all of them took."""
    record, counts = load(top / RECORD), collections.Counter[str]()
    for entry in entries(top):
        result = record.get(entry.path)
        counts[now := state(result, digest(top, entry.path))] += 1
        details = f"{result.date} {result.commit} {result.seconds:5} s  {result.reason}" if result else ""
        print(f"{now:21}{entry.path:60}{details}".rstrip())
    hours = sum(result.seconds for result in record.values()) / 3600
    print(f"{', '.join(f'{count} {name}' for name, count in sorted(counts.items()))}; {hours:.1f} hours")


def interruptible(work: Callable[[], int]) -> int:
    """Return the exit code of `work`, or 130 after SIGINT or SIGTERM."""
    for number in (signal.SIGINT, signal.SIGTERM):  # a background job inherits an ignored SIGINT
        signal.signal(number, signal.default_int_handler)
    try:
        return work()
    except KeyboardInterrupt:
        print("Interrupted. Run the same command to continue.")
        return 130


def main() -> int:
    known = entries(REPOSITORY)
    parser = argparse.ArgumentParser(prog="python -m tests.tools.record", description=__doc__)
    commands = parser.add_subparsers(dest="command", required=True)
    commands.add_parser("status", help="show every entry's last result")
    running = commands.add_parser("run", help="run a suite; use its make target, which builds the package first")
    running.add_argument("suite", choices=sorted({entry.suite for entry in known}))
    running.add_argument("paths", nargs="*", type=Path, help="run only these entries, or those in these directories")
    running.add_argument("--again", action="store_true", help="also run what has passed")
    running.add_argument("--minutes", type=float, default=180, help="limit for one entry (default: %(default)s)")
    options = parser.parse_args()
    if options.command == "status":
        status(REPOSITORY)
        return 0
    chosen = []
    for path in options.paths or [Path("tests")]:
        found = [entry for entry in known if entry.suite == options.suite and Path(entry.path).is_relative_to(path)]
        if not found:
            parser.error(f"{options.suite} has no entry in {path}; `make results` lists the entries")
        chosen += found
    return interruptible(lambda: run(REPOSITORY, chosen, options.again, options.minutes))


if __name__ == "__main__":
    sys.exit(main())
