"""What somebody does to a host, and how soon its agent has put it right and told."""

from __future__ import annotations

import time
from dataclasses import dataclass

from tests.lab import Host
from tests.support.cluster.operator import Operator

SOON, LATER = 10.0, 60.0
"""Goals in seconds: for what files and systemd tell at once, and for what the agent looks for."""
BOUND_S = 90.0
"""Generous: the lab's machine is busy."""


@dataclass(frozen=True)
class Case:
    """Shell commands: what somebody does, what is true once it is put right; a word of the event's diff ("": others,
    such as Docker, mend it too); and the goal."""

    name: str
    meddle: str
    mended: str
    told: str = ""
    goal: float = SOON


def is_put_right(operator: Operator, host: Host, case: Case) -> None:
    """Meddle, wait, and note how long it took beside the goal."""
    heard = len(_events(operator))
    begun = time.monotonic()
    host.run("sh", "-c", case.meddle, timeout=90)
    operator.retry(
        f"{case.name}: mended", lambda: host.run_coded("sh", "-c", case.mended, check=False)[0] == 0, BOUND_S
    )
    operator.steps.figure(case.name, f"{time.monotonic() - begun:.1f} s (goal {case.goal:.0f} s)")
    operator.retry(f"{case.name}: told", lambda: case.told in "\n".join(_events(operator)[heard:]), 60)


def _events(operator: Operator) -> list[str]:
    return operator.first.run("kfctl", "events").splitlines()
