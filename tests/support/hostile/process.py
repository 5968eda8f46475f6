"""Run the attacker in a process of its own, so that it does not delay the measurements."""

import json
import subprocess
import sys

import msgspec

from tests.support.hostile.attacks import Target
from tests.support.paths import REPOSITORY


class Attacker:
    """A context manager that attacks `target` while it is active."""

    def __init__(self, target: Target) -> None:
        self._target = target

    def __enter__(self) -> Attacker:
        command = (sys.executable, "-m", "tests.support.hostile.attacks")
        self._process = subprocess.Popen(command, cwd=REPOSITORY, stdin=subprocess.PIPE, stdout=subprocess.PIPE)
        self._say(msgspec.json.encode(self._target))
        assert self._process.stdout is not None
        assert self._process.stdout.readline(), "the attacker did not start"
        return self

    def __exit__(self, *_: object) -> None:
        with self._process:
            self._process.kill()

    def start_sessions(self) -> None:
        """Let the worker also connect as its agent."""
        self._say(b"sessions")

    def stop(self) -> dict[str, int]:
        """Stop, and return how often each attack was made. Fails if the attacker did not last until now."""
        output, _ = self._process.communicate(timeout=60)
        assert self._process.returncode == 0, "the attacker crashed"
        counts: dict[str, int] = json.loads(output)
        return counts

    def _say(self, line: bytes) -> None:
        assert self._process.stdin is not None
        self._process.stdin.write(line + b"\n")
        self._process.stdin.flush()
