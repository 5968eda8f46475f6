"""Read the errors of `kfctl doctor` and `kfctl status`, and freeze processes to cause some."""

import contextlib
import json
from collections.abc import Iterator
from typing import Any

from tests.lab import Host
from tests.support.cluster.operator import Operator


def errors(operator: Operator, command: str = "doctor") -> list[dict[str, Any]]:
    """Run `doctor` or `status` once; return its errors, after checking that the exit code agrees."""
    code, output = operator.first.run_coded("kfctl", command, "-o", "json", check=False)
    print(output if command == "doctor" else "")
    found = json.loads(output) if command == "doctor" else json.loads(output)["findings"]
    severe = [each for each in found if each["severity"] == "error"]
    assert code == (1 if severe else 0)
    return severe


@contextlib.contextmanager
def frozen(operator: Operator, host: Host, *commands: str) -> Iterator[None]:
    """Stop the processes whose command lines match these patterns."""
    operator.retry("doctor finds no error", lambda: not errors(operator), 90)
    pids = [host.run("pgrep", "--oldest", "--full", each).strip() for each in commands]
    host.run("kill", "-STOP", *pids)
    try:
        yield
    finally:
        host.run("kill", "-CONT", *pids)
