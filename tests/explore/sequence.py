"""Run one sequence of steps, and then let the operator follow doctor. To see one: python -m tests.explore.sequence STEP..."""

from __future__ import annotations

import sys
from collections.abc import Sequence

from tests.explore import steps
from tests.explore.operator import Operator
from tests.explore.promises import Violation
from tests.explore.simulation import cluster


def run(control_planes: int, lines: Sequence[str], log: list[str] | None = None) -> list[str]:
    """Return what the operator did, which is also appended to `log`. Raises Violation."""
    log = [] if log is None else log
    with cluster(control_planes) as simulation:
        try:
            for line in lines:
                steps.take(simulation, line)
            Operator(simulation, log).recover()
        except Violation:
            for each in simulation.operations:
                waits = [phase.waiting_for for phase in each.phases if phase.waiting_for]
                log += [f"{each.id} is {each.status}: {each.error or waits}"] * (each.status != "succeeded")
            raise
    return log


def violation_of(control_planes: int, lines: Sequence[str], log: list[str] | None = None) -> Violation | None:
    try:
        run(control_planes, lines, log)
    except Violation as violation:
        return violation
    return None


if __name__ == "__main__":
    said: list[str] = []
    result = violation_of(int(sys.argv[1]), sys.argv[2:], said)
    print(*said, result or "healthy", sep="\n")
    sys.exit(result is not None)
