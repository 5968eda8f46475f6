"""make bench-install: time the installation on one container host, and its way from the package file to a Ready node.

`install_s` is `apt-get install` of the package file; its dependencies are already installed. `worker_ready_s` starts at
the same moment, and ends when `kfctl join` returns: the node is Ready, and DNS and Services respond on it. The control
plane runs on a second host.

Environment:
    BENCH_ROUNDS: Number of workers, which join one after the other (default 1). The median is reported.
"""

import json
import os
import re
import statistics
import sys
import time

from tests.lab import Host, Lab
from tests.lab.artifacts import CURRENT
from tests.lab.shell import LabError
from tests.support.cluster import checks
from tests.support.cluster.operator import Operator, package

GOALS = {"worker_ready_s": 20.0}


def print_resources(worker: Host, begin: float) -> None:
    """Print when the agent began to apply each resource, in seconds after `begin`."""
    journal = worker.run("journalctl", "--unit=kubefort-agent", "--output=short-unix")
    for moment, resource in re.findall(r"^([\d.]+) .* applying .*resource='(.*)'$", journal, re.MULTILINE):
        print(f"  {float(moment) - begin:6.2f} s  {resource}")


def measure(operator: Operator, worker: Host) -> dict[str, float]:
    """Return both figures, and the seconds of each step of the join."""
    join = operator.token()
    worker.put(package(), "/root/kubefort.deb")
    worker.run("sync", "/root/kubefort.deb")
    begin = time.time()  # containers share this machine's clock
    worker.run("apt-get", "install", "--yes", "/root/kubefort.deb", timeout=300)
    installed = time.time()
    worker.run(*join, timeout=600)
    joined = time.time()
    if not checks.condition(operator.get("node", worker.name), "Ready"):
        raise LabError(f"kfctl join returned, but {worker.name} is not Ready")
    print_resources(worker, begin)
    operations = json.loads(operator.first.run("kfctl", "operation", "list", "-o", "json"))
    phases = max((each for each in operations if each["kind"] == "join"), key=lambda each: each["created"])["phases"]
    return {
        "install_s": installed - begin,
        "worker_ready_s": joined - begin,
        "enrol": phases[0]["started"] - installed,
        **{phase["name"]: phase["ended"] - phase["started"] for phase in phases},
        "exit": joined - phases[-1]["ended"],
    }


def main() -> int:
    with Lab("bench-install") as lab:
        operator = Operator.with_hosts(lab, "trixie", CURRENT, 1, int(os.environ.get("BENCH_ROUNDS", "1")))
        operator.install_on(operator.first)
        operator.init()
        rounds = [measure(operator, worker) for worker in operator.workers]
    steps = {name: round(statistics.median(each[name] for each in rounds), 2) for name in rounds[0]}
    for name, seconds in steps.items():
        print(f"{name:18} {seconds:6.2f} s" + (f", goal {GOALS[name]:g} s" if name in GOALS else ""))
    figures = {name: steps.pop(name) for name in ("install_s", "worker_ready_s")}
    rows = [
        {"event": name, "ours": figures[name], "peer": goal, "ratio": round(figures[name] / goal, 2)}
        for name, goal in GOALS.items()
    ]
    worst = max(rows, key=lambda row: float(str(row["ratio"])))
    print(json.dumps({"bench": "install", **figures, **worst, "unit": "s", "rows": rows, "join_s": steps}))
    return 0


if __name__ == "__main__":
    sys.exit(main())
