"""Take steps, and then follow doctor: python -m tests.explore.sequence CONTROL_PLANES STEP...

With --apart before them, the only coordinator runs on a machine of its own.
"""

import sys
from collections.abc import Sequence

from tests.explore import steps
from tests.explore.operator import Operator
from tests.explore.promises import Violation
from tests.explore.templates import in_use


def run(control_planes: int, lines: Sequence[str], *, apart: bool = False) -> list[str]:
    """Return what the operator did. Raises Violation, with a note that says how it came about."""
    with in_use(control_planes, apart=apart) as simulation:
        operator = Operator(simulation)
        try:
            for line in lines:
                steps.take(simulation, line)
            operator.recover()
        except Violation as violation:
            violation.add_note("\n".join(operator.report()))
            raise
    return operator.log


if __name__ == "__main__":
    count, *given = (each for each in sys.argv[1:] if each != "--apart")
    print(*run(int(count), given, apart="--apart" in sys.argv), "The cluster is healthy.", sep="\n")
