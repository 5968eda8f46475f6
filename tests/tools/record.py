"""Run the slow suites one entry at a time, and keep each entry's last result in tests/results.json.

An entry is a test file, the slow tests of a directory in tests/integration, the fuzzer or the soak test. Its code is
PRODUCT and its own path. A result counts for as long as that code does not change. The tests' helpers are not part of
it: a repair of the lab does not undo what the product did in an earlier run.
"""

from __future__ import annotations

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
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Literal

import msgspec

from tests.lab import Lab, LabError, notes, shell
from tests.support.paths import REPOSITORY
from tests.support.pdeathsig import MORTAL

RECORD = "tests/results.json"
PRODUCT = ("proto", "agent", "coordinator", "packaging")
HELPERS = ("pyproject.toml", "requirements.txt", "tests/lab", "tests/support", "tests/data", "tests/*conftest.py")
SETTINGS = (
    *("CUTS", "MODE", "VERSION", "INPUTS", "SEED", "STEP", "PYTEST_ADDOPTS"),
    *("KUBEFORT_KILLS", "KUBEFORT_INSTANTS", "KUBEFORT_CELLS", "KUBEFORT_ROUND", "KUBEFORT_SPARE", "KUBEFORT_SEED"),
)
"""Variables that change what an entry tests. A run with one of them is not recorded."""
GRACE_S = 60
"""The time that an interrupted entry has to clean up."""


class Result(msgspec.Struct, frozen=True, forbid_unknown_fields=True, omit_defaults=True):
    """An entry's last result. `code` is the digest of its code, and `ran` is what tests/lab/notes.py observed."""

    result: Literal["passed", "failed", "cannot run"]
    commit: str
    code: str
    date: str
    seconds: int = 0
    reason: str = ""
    ran: dict[str, list[str]] = {}


@dataclass(frozen=True)
class Entry:
    """`suite` is the make target, and `arguments` are those of Python."""

    path: str
    suite: str
    arguments: tuple[str, ...]


def entries(top: Path) -> list[Entry]:
    """Return all entries, smoke tests first."""

    def tests(path: Path, *more: str) -> Entry:
        name = str(path.relative_to(top))
        options = ("-p", "tests.tools.record_plugin", "-v", "-s", "--timeout=2400", *more)
        return Entry(
            name, "e2e-vm" if name.startswith("tests/e2e/vm/") else "e2e-all", ("-m", "pytest", *options, name)
        )

    files = [*top.glob("tests/e2e/**/test_*.py"), *top.glob("tests/parity/test_*.py")]
    slow = {
        top.joinpath(*path.relative_to(top).parts[:3])
        for path in top.glob("tests/integration/**/*.py")
        if "mark.slow" in path.read_text()
    }
    fuzz = [f"--{name.lower()}={os.environ[name]}" for name in ("INPUTS", "SEED") if os.environ.get(name)]
    return [
        *(tests(path) for path in sorted(files, key=lambda path: (path.parent.name != "smoke", path))),
        *(tests(path, "-m", "slow") for path in sorted(slow)),
        Entry("tests/fuzz", "fuzz", ("-m", "tests.fuzz.campaign", *fuzz)),
        Entry("tests/tools/soak.py", "soak", ("-m", "tests.tools.soak")),
    ]


def git(top: Path, *arguments: str) -> str:
    return shell.run("git", "--no-optional-locks", *arguments, cwd=top).strip()


def digest(top: Path, entry: Entry) -> str:
    """Return the digest of an entry's code, or "" if that code or a helper has uncommitted changes."""
    if git(top, "status", "--porcelain", "--untracked-files=all", "--", *PRODUCT, *HELPERS, entry.path):
        return ""
    return hashlib.sha256(git(top, "ls-tree", "-r", "HEAD", "--", *PRODUCT, entry.path).encode()).hexdigest()[:16]


def load(top: Path) -> dict[str, Result]:
    return msgspec.json.decode((top / RECORD).read_bytes(), type=dict[str, Result])


def save(top: Path, entry: Entry, result: Result) -> None:
    """Replace one result atomically, and drop those of deleted files."""
    directory = os.open(top / "tests", os.O_RDONLY)
    try:
        fcntl.flock(directory, fcntl.LOCK_EX)  # two suites can run at the same time
        kept = {path: each for path, each in (load(top) | {entry.path: result}).items() if (top / path).exists()}
        lines = (f' "{path}": {msgspec.json.encode(kept[path]).decode()}' for path in sorted(kept))
        fresh = top / f"{RECORD}.new"
        with fresh.open("w") as handle:
            print("{", ",\n".join(lines), "}", sep="\n", file=handle, flush=True)
            os.fsync(handle.fileno())
        fresh.replace(top / RECORD)
    finally:
        os.close(directory)


def state(result: Result | None, code: str) -> str:
    if result is None:
        return "never run"
    return "passed on older code" if result.result == "passed" and result.code != code else result.result


def today() -> str:
    return time.strftime("%Y-%m-%d", time.gmtime())


def execute(top: Path, entry: Entry, log: Path, minutes: float) -> tuple[str, dict[str, list[str]]]:
    """Run an entry and remove its labs. Return why it failed, or "", and what the lab observed."""
    noted = log.with_suffix(".notes")
    noted.write_text("")
    with log.open("w") as output:
        process = subprocess.Popen(
            [*MORTAL, sys.executable, "-u", *entry.arguments],
            cwd=top,
            env=os.environ | {notes.VARIABLE: str(noted)},
            stdin=subprocess.DEVNULL,
            stdout=output,
            stderr=output,
            start_new_session=True,
        )
    try:
        failure = f"exit code {process.returncode}" if process.wait(minutes * 60) else ""
    except subprocess.TimeoutExpired:
        failure = f"did not finish in {minutes:g} minutes"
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
    # The package was built before this call, so later commits must not be credited with a result.
    commit, codes = git(top, "rev-parse", "HEAD")[:12], {entry: digest(top, entry) for entry in chosen}
    settings = [name for name in SETTINGS if os.environ.get(name)]
    failed = []
    for number, (entry, code) in enumerate(codes.items(), 1):
        print(f"[{number}/{len(codes)}] {entry.path}: ", end="")
        before = state(load(top).get(entry.path), code)
        if before in ("passed", "cannot run") and not (again or settings):
            print(f"{before}, says the record; AGAIN=1 runs it")
            continue
        log = top / "build/results" / f"{entry.path.removeprefix('tests/').removesuffix('.py')}.log"
        log.parent.mkdir(parents=True, exist_ok=True)
        print(f"started at {time.strftime('%H:%M:%S')}, output in {log.relative_to(top)}", flush=True)
        recorded = bool(code) and not settings and digest(top, entry) == code
        if not recorded:
            why = f"{settings[0]} is set" if settings else "its code is uncommitted, or changed during this run"
            print(f"  will not be recorded: {why}", flush=True)
        started = time.monotonic()
        failure, ran = execute(top, entry, log, minutes)
        seconds = round(time.monotonic() - started)
        result = Result("failed" if failure else "passed", commit, code, today(), seconds, failure, ran)
        if recorded and digest(top, entry) == code:
            save(top, entry, result)
        elif recorded:
            print("  not recorded: its code changed while it ran")
        last = log.read_text(errors="replace").strip().rpartition("\n")[2].strip("= ")
        print(f"  {result.result} after {seconds} s{failure and f' ({failure})'}: {last}", flush=True)
        if failure:
            failed.append(entry.path)
    print(f"Failed: {' '.join(failed)}" if failed else "Nothing failed.")
    print(f"If {RECORD} has changed, run `make generate`, and commit it with the pages.")
    return 1 if failed else 0


def status(top: Path, candidate: str = "") -> int:
    """Print each entry's state, and return 0 if all have passed on this code or cannot run.

    With a `candidate` commit, an unchanged entry may also have passed on that commit or a later one. The changes to the
    product since then are printed, because only a person can judge which entries they affect.
    """
    since = git(top, "rev-list", "--ancestry-path", f"{candidate}..").split() if candidate else []
    if candidate:
        since += git(top, "rev-parse", f"{candidate}^{{commit}}").split()
        if git(top, "merge-base", candidate, "HEAD") != since[-1]:
            raise SystemExit(f"this commit does not contain {candidate}; name the candidate that it descends from")
    record, counts = load(top), collections.Counter[str]()
    for entry in entries(top):
        result = record.get(entry.path)
        now = state(result, code := digest(top, entry))
        if result and code and now == "passed on older code" and result.commit in (each[:12] for each in since):
            now = now if git(top, "diff", "--name-only", result.commit, "--", entry.path) else "passed before a fix"
        counts[now] += 1
        details = f"{result.date} {result.commit} {result.seconds:5} s  {result.reason}" if result else ""
        print(f"{now:21}{entry.path:60}{details}".rstrip())
    if candidate:
        print(git(top, "log", "--format=Fix since the candidate: %h %s", f"{candidate}..", "--", *PRODUCT))
    print(", ".join(f"{count} {name}" for name, count in sorted(counts.items())))
    return 0 if counts.keys() <= {"passed", "passed before a fix", "cannot run"} else 1


def main() -> int:
    known = entries(REPOSITORY)
    parser = argparse.ArgumentParser(prog="python -m tests.tools.record", description=__doc__)
    commands = parser.add_subparsers(dest="command", required=True)
    showing = commands.add_parser("status", help="show every entry's state")
    showing.add_argument("--candidate", default="", help="also accept what passed on this commit or a later one")
    running = commands.add_parser("run", help="run a suite; use its make target, which builds the package first")
    running.add_argument("suite", choices=sorted({entry.suite for entry in known}))
    running.add_argument("paths", nargs="*", type=Path, help="run only these entries, or those in these directories")
    running.add_argument("--again", action="store_true", help="also run what has passed or cannot run")
    running.add_argument("--minutes", type=float, default=180, help="limit for one entry (default: %(default)s)")
    excusing = commands.add_parser("cannot-run", help="record why an entry cannot run on this machine")
    excusing.add_argument("path", choices=[entry.path for entry in known], metavar="PATH")
    excusing.add_argument("reason")
    options = parser.parse_args()
    if options.command == "status":
        return status(REPOSITORY, options.candidate)
    if options.command == "cannot-run":
        if not options.reason.strip():
            parser.error("the reason is empty")
        (entry,) = (entry for entry in known if entry.path == options.path)
        commit = git(REPOSITORY, "rev-parse", "HEAD")[:12]
        save(REPOSITORY, entry, Result("cannot run", commit, digest(REPOSITORY, entry), today(), reason=options.reason))
        return 0
    chosen = []
    for path in options.paths or [Path("tests")]:
        found = [entry for entry in known if entry.suite == options.suite and Path(entry.path).is_relative_to(path)]
        if not found:
            parser.error(f"{options.suite} has no entry in {path}; `make results` lists the entries")
        chosen += found
    for number in (signal.SIGINT, signal.SIGTERM):  # a background job inherits an ignored SIGINT
        signal.signal(number, signal.default_int_handler)
    try:
        return run(REPOSITORY, chosen, options.again, options.minutes)
    except KeyboardInterrupt:
        print("Interrupted. Run the same command to continue.")
        return 130


if __name__ == "__main__":
    sys.exit(main())
