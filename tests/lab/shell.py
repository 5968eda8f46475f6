"""Run the lab's subprocesses (no shell, always a timeout, typed errors) and print progress lines."""

import os
import subprocess
import sys
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from pathlib import Path
from time import monotonic, sleep, strftime  # real processes need the real clock, also in a test that simulates one
from typing import NamedTuple


class LabError(Exception):
    """A lab requirement is missing, or a condition was not met in time."""


class CommandError(LabError):
    """A command exited with a non-zero code, or timed out (`code` is None)."""

    def __init__(self, argv: Sequence[str], code: int | None, output: str) -> None:
        self.argv = tuple(argv)
        self.code = code
        self.output = output
        outcome = "did not finish in time" if code is None else f"failed with exit code {code}"
        super().__init__(f"`{' '.join(argv)[:600]}` {outcome}: {output.strip()[-3000:]}")


class CommandResult(NamedTuple):
    """A command's exit code and its stdout, which is followed by its stderr if it failed."""

    code: int
    output: str


def run(
    *argv: str | Path,
    timeout: float = 60.0,
    check: bool = True,
    stdin: bytes | None = None,
    env: Mapping[str, str] | None = None,
    cwd: Path | None = None,
) -> str:
    """Run a command and return its stdout, plus stderr if it failed and `check` is False.

    `timeout` is in seconds. Raises CommandError.
    """
    return run_coded(*argv, timeout=timeout, check=check, stdin=stdin, env=env, cwd=cwd).output


def run_coded(
    *argv: str | Path,
    timeout: float = 60.0,
    check: bool = True,
    stdin: bytes | None = None,
    env: Mapping[str, str] | None = None,
    cwd: Path | None = None,
) -> CommandResult:
    """Like `run`, but also return the exit code."""
    command = [str(word) for word in argv]
    try:
        result = subprocess.run(
            command,
            input=stdin,
            stdin=subprocess.DEVNULL if stdin is None else None,
            capture_output=True,
            timeout=timeout,
            env={**os.environ, "LC_ALL": "C.UTF-8", **(env or {})},
            cwd=cwd,
            check=False,
        )
    except FileNotFoundError as error:
        raise CommandError(command, 127, str(error)) from error
    except subprocess.TimeoutExpired as error:
        partial_output = (error.stdout or b"") + (error.stderr or b"")
        raise CommandError(command, None, partial_output.decode(errors="replace")) from error
    output = result.stdout.decode(errors="replace")
    if result.returncode != 0:
        output += result.stderr.decode(errors="replace")
        if check:
            raise CommandError(command, result.returncode, output)
    return CommandResult(result.returncode, output)


def pipe(producer: Sequence[str | Path], consumer: Sequence[str | Path], timeout: float) -> str:
    """Run `producer | consumer` and return the consumer's stdout."""
    producer_argv = [str(word) for word in producer]
    consumer_argv = [str(word) for word in consumer]
    with subprocess.Popen(producer_argv, stdout=subprocess.PIPE, stdin=subprocess.DEVNULL) as producer_process:
        try:
            consumer_result = subprocess.run(
                consumer_argv, stdin=producer_process.stdout, capture_output=True, timeout=timeout, check=False
            )
        except subprocess.TimeoutExpired as error:
            producer_process.kill()
            raise CommandError(consumer_argv, None, "") from error
        assert producer_process.stdout is not None
        producer_process.stdout.close()
    if consumer_result.returncode != 0:
        raise CommandError(consumer_argv, consumer_result.returncode, consumer_result.stderr.decode(errors="replace"))
    if producer_process.returncode != 0:
        raise CommandError(producer_argv, producer_process.returncode, "")
    return consumer_result.stdout.decode(errors="replace").strip()


def say(message: str) -> None:
    """Print a progress line to stderr."""
    print(f"lab {strftime('%H:%M:%S')}  {message}", file=sys.stderr, flush=True)


@contextmanager
def step(title: str) -> Iterator[None]:
    """Print the title of a slow step, and its duration when it ends."""
    start = monotonic()
    say(f"{title} ...")
    yield
    say(f"{title}: {monotonic() - start:.1f} s")


def until(description: str, condition: object, timeout: float, interval: float = 0.1) -> None:
    """Poll the callable `condition` until it is true. After `timeout` seconds, raise LabError with `description`."""
    assert callable(condition)
    deadline = monotonic() + timeout
    while not condition():
        if monotonic() > deadline:
            raise LabError(f"timed out after {timeout:.0f} s waiting for: {description}")
        sleep(interval)
