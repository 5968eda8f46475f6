"""Cause drift on a host, and measure how quickly the agent corrects and reports it."""

import json
import time
from dataclasses import dataclass

from tests.lab import Host
from tests.support.cluster.operator import Operator

SOON, LATER = 10.0, 60.0
"""Target times in seconds: for drift that file and systemd events reveal, and for drift found by polling."""
TIMEOUT_S = 90.0
"""Long, because the machine is busy."""


@dataclass(frozen=True)
class Case:
    """One kind of drift.

    Attributes:
        cause: Shell command that causes the drift.
        check: Shell command that succeeds once the drift is corrected.
        event_text: Text expected in the event's diff. Empty if other software, such as Docker, may correct it first.
        goal: Target time for the correction, in seconds.
    """

    name: str
    cause: str
    check: str
    event_text: str = ""
    goal: float = SOON


def assert_corrected(operator: Operator, host: Host, case: Case) -> None:
    """Cause the drift, wait for the correction and its event, and record the time taken."""
    start, since = time.monotonic(), time.time()
    host.run("sh", "-c", case.cause, timeout=90)
    operator.retry(
        f"{case.name}: corrected", lambda: host.run_coded("sh", "-c", case.check, check=False)[0] == 0, TIMEOUT_S
    )
    operator.steps.figure(case.name, f"{time.monotonic() - start:.1f} s (goal {case.goal:.0f} s)")
    operator.retry(f"{case.name}: reported", lambda: case.event_text in _events(operator, host, since), 60)


def _events(operator: Operator, host: Host, since: float) -> str:
    """Return the messages and diffs of a host's events after `since`."""
    events = map(json.loads, operator.first.run("kfctl", "events", f"--host={host.name}", "-o", "json").splitlines())
    recent = (each for each in events if each["time"] >= since)
    return "\n".join(line for each in recent for line in (each["message"], *each.get("diff", ())))
