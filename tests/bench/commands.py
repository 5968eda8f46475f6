"""make bench-commands: time the everyday commands that no other benchmark covers, on five hosts.

`init` and each `join` start on a bare host, with a bundle that is not preloaded. The other commands run on the first
host once the cluster is at rest, and their medians are reported. `apply` changes one file on all hosts. `dashboard`
lasts from the start of the command until the first page has its data. For large fleets, see bench-fleet.

`check_events` of all `events` in Kubernetes are from Kubefort's connectivity checks, before the first `doctor`.

Environment:
    BENCH_ROUNDS: How often each of the other commands runs (default 3).
"""

import itertools
import json
import os
import re
import statistics
import sys
import time
from collections.abc import Callable
from functools import partial

from kubefort.model.hosts.connectivity import NAMESPACE

from tests.lab import Lab, bundle
from tests.lab.artifacts import CURRENT
from tests.support.cluster.background_command import BackgroundCommand
from tests.support.cluster.operator import BUNDLE, Operator

SETTLE_S = 90.0
"""Long enough for the coordinator to have read the Events of the joins."""
DASHBOARD_LINK = re.compile(r"(http://[^/\s]+)/\S*[#=](\S+)")
"""Its groups are the server and the ticket."""


def timed(work: Callable[[], object]) -> float:
    begin = time.monotonic()
    work()
    return round(time.monotonic() - begin, 2)


def build(operator: Operator) -> dict[str, float]:
    """Build the cluster one host at a time, and return the seconds of `init` and of the slowest join of each role."""
    operator.install()
    operator.first.put(bundle.ensure(operator.version), BUNDLE)
    seconds = {"init": timed(partial(operator.first.run, *operator.init_command(), timeout=600))}
    for host in (*operator.workers, *operator.control_planes[1:]):
        role = operator.role(host)
        joined_s = timed(partial(host.run, *operator.token(role), timeout=600))
        seconds[f"join {role}"] = max(joined_s, seconds.get(f"join {role}", 0.0))
    operator.wait_for_coordinators()
    return seconds


def open_dashboard(operator: Operator) -> None:
    """Make the requests with which the page gets its first data."""
    with BackgroundCommand(operator.first, "kfctl", "dashboard") as dashboard:
        server, ticket = dashboard.wait_for(DASHBOARD_LINK.pattern).groups()

        def get(path: str, secret: str) -> dict[str, str]:
            header = f"Authorization: Bearer {secret}"
            return json.loads(operator.first.run("curl", "--silent", "--fail", "--header", header, server + path))

        get("/api/state", get("/api/session", ticket)["secret"])


def time_commands(operator: Operator, rounds: int) -> dict[str, float]:
    kfctl = partial(operator.first.run, "kfctl", timeout=600)
    numbers = itertools.count()

    def apply() -> None:
        file = {"path": "/etc/bench.conf", "content": f"round {next(numbers)}\n"}
        operator.first.run(*operator.change_command({"files": [file]}), timeout=600)

    commands = {
        "status": partial(kfctl, "status"),
        "nodes": partial(kfctl, "nodes"),
        "doctor": partial(kfctl, "doctor"),
        "dashboard": partial(open_dashboard, operator),
        "backup": partial(kfctl, "backup", "/root/bench.backup", env={"KUBEFORT_PASSPHRASE": "a long bench secret"}),
        "apply": apply,
    }
    return {name: statistics.median(timed(work) for _ in range(rounds)) for name, work in commands.items()}


def count_events(operator: Operator) -> dict[str, int]:
    namespaces = [event["metadata"]["namespace"] for event in operator.get("events", "--all-namespaces")["items"]]
    return {"events": len(namespaces), "check_events": namespaces.count(NAMESPACE)}


def main() -> int:
    with Lab("bench-commands") as lab:
        operator = Operator.with_hosts(lab, "trixie", CURRENT, 3, 2)
        seconds = build(operator)
        time.sleep(SETTLE_S)
        events = count_events(operator)
        seconds |= time_commands(operator, int(os.environ.get("BENCH_ROUNDS", "3")))
    for name, value in seconds.items():
        print(f"kfctl {name:20} {value:6.1f} s")
    print(json.dumps({"bench": "commands", **seconds, **events, "unit": "s", "version": CURRENT}))
    return 0


if __name__ == "__main__":
    sys.exit(main())
