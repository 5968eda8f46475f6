"""make bench-lived-in: what real applications see of an upgrade, a rolling reboot, dead hosts and a power loss.

Three control-plane hosts and two workers run tests/support/cluster/stack.py. A client outside writes rows over HTTPS,
and fetches pages that need no database. `rows` has an Outcome of tests/support/cluster/lived_in.py for each event.
    lost_rows: Acknowledged rows that are missing after their event.
    needless_failovers: The primary changed or was demoted, although its host was neither drained nor off.
    needed_a_person: Events in which a command failed, or after which the stack did not recover. The run ends there.
    failed_requests: Requests for the page that failed in the upgrade and the reboot.
    needless_failovers_without_failsafe: The same in three more deaths, with Patroni's failsafe_mode off.
    other_changes: Deployments that another namespace created, scaled, broke or deleted in the upgrade and the reboot.
"""

import dataclasses
import json
import sys
from collections.abc import Iterator

from tests.lab import Lab
from tests.lab.artifacts import CURRENT, PREVIOUS_MINOR
from tests.support.cluster import dead_host, lived_in, stack
from tests.support.cluster.lived_in import Outcome
from tests.support.cluster.operator import Operator
from tests.support.paths import REPOSITORY

PLANNED = ("upgrade", "rolling reboot")
NO_FAILSAFE = " without failsafe_mode"


def deaths(operator: Operator) -> Iterator[Outcome]:
    """Cut the power of each control-plane host in turn. The first one leads everything."""
    dead_host.lead_everything(operator, operator.first)
    for host in operator.control_planes:
        yield lived_in.death(operator, host)


def events(operator: Operator) -> Iterator[Outcome]:
    yield lived_in.upgrade(operator, CURRENT)
    yield lived_in.reboot(operator)
    yield from deaths(operator)
    yield lived_in.power_loss(operator)
    stack.set_failsafe_mode(operator, on=False)
    for outcome in deaths(operator):
        yield dataclasses.replace(outcome, event=outcome.event + NO_FAILSAFE)


def summary(rows: list[Outcome]) -> dict[str, object]:
    """Return the totals. `lost_rows` is None if an event's rows could not be counted."""
    lost = [row.lost_rows for row in rows if row.lost_rows is not None]
    unsafe = [row for row in rows if row.event.endswith(NO_FAILSAFE)]
    return {
        "lost_rows": sum(lost) if len(lost) == len(rows) else None,
        "needless_failovers": sum(row.needless_failovers for row in rows if row not in unsafe),
        "needed_a_person": sum(row.needed_a_person for row in rows),
        "failed_requests": sum(row.failed_requests for row in rows if row.event in PLANNED),
        "needless_failovers_without_failsafe": sum(row.needless_failovers for row in unsafe) if unsafe else None,
        "other_changes": sum(row.other_changes for row in rows),
    }


def main() -> int:
    rows: list[Outcome] = []
    with Lab("bench-lived-in") as lab, stack.cluster(lab, PREVIOUS_MINOR) as operator:
        for outcome in events(operator):
            rows.append(outcome)
            if outcome.needed_a_person:
                break
        lab.logs(REPOSITORY / "build/logs/bench-lived-in")
    details = {"rows": [dataclasses.asdict(row) for row in rows], "from": PREVIOUS_MINOR, "to": CURRENT}
    print(json.dumps({"bench": "lived-in", **summary(rows), **details}))
    return 0


if __name__ == "__main__":
    sys.exit(main())
