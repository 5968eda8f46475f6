"""Run the lab's subprocesses (no shell, always a timeout, typed errors) and print progress lines."""

from __future__ import annotations

import os
import subprocess
import sys
import time
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from pathlib import Path


class LabError(Exception):
    """A lab requirement is missing, or a condition was not met in time."""


class CommandError(LabError):
    """A command exited with a non-zero code, or timed out (`code` is None)."""

    def __init__(self, argv: Sequence[str], code: int | None, output: str) -> None:
        self.argv = tuple(argv)
        self.code = code
        self.output = output
        how = "did not finish in time" if code is None else f"failed with exit code {code}"
        super().__init__(f"`{' '.join(argv)[:600]}` {how}: {output.strip()[-3000:]}")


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
    return run_coded(*argv, timeout=timeout, check=check, stdin=stdin, env=env, cwd=cwd)[1]


def run_coded(
    *argv: str | Path,
    timeout: float = 60.0,
    check: bool = True,
    stdin: bytes | None = None,
    env: Mapping[str, str] | None = None,
    cwd: Path | None = None,
) -> tuple[int, str]:
    """Like `run`, but return (exit code, output)."""
    command = [str(word) for word in argv]
    try:
        done = subprocess.run(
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
        output = (error.stdout or b"") + (error.stderr or b"")
        raise CommandError(command, None, output.decode(errors="replace")) from error
    out = done.stdout.decode(errors="replace")
    err = done.stderr.decode(errors="replace")
    if check and done.returncode != 0:
        raise CommandError(command, done.returncode, out + err)
    return done.returncode, out if done.returncode == 0 else out + err


def pipe(producer: Sequence[str | Path], consumer: Sequence[str | Path], timeout: float) -> str:
    """Run `producer | consumer` and return the consumer's stdout."""
    first = [str(word) for word in producer]
    second = [str(word) for word in consumer]
    with subprocess.Popen(first, stdout=subprocess.PIPE, stdin=subprocess.DEVNULL) as source:
        try:
            done = subprocess.run(second, stdin=source.stdout, capture_output=True, timeout=timeout, check=False)
        except subprocess.TimeoutExpired as error:
            source.kill()
            raise CommandError(second, None, "") from error
        assert source.stdout is not None
        source.stdout.close()
    if done.returncode != 0:
        raise CommandError(second, done.returncode, done.stderr.decode(errors="replace"))
    if source.returncode != 0:
        raise CommandError(first, source.returncode, "")
    return done.stdout.decode(errors="replace").strip()


def say(message: str) -> None:
    """Print a progress line to stderr."""
    print(f"lab {time.strftime('%H:%M:%S')}  {message}", file=sys.stderr, flush=True)


@contextmanager
def step(title: str) -> Iterator[None]:
    """Print the title of a slow step, and its duration when it ends."""
    start = time.monotonic()
    say(f"{title} ...")
    yield
    say(f"{title}: {time.monotonic() - start:.1f} s")


def until(what: str, condition: object, timeout: float, interval: float = 0.1) -> None:
    """Poll the callable `condition` until it is true; raises LabError naming `what` after `timeout` seconds."""
    assert callable(condition)
    deadline = time.monotonic() + timeout
    while not condition():
        if time.monotonic() > deadline:
            raise LabError(f"timed out after {timeout:.0f} s waiting for: {what}")
        time.sleep(interval)
