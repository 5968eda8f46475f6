"""make bench-blackout: time from power-on to the first /readyz through the virtual IP, after a cut of all hosts.

Measures three Kubefort control planes in each run mode, then three kubeadm control planes with keepalived configured as
kubeadm documents. Data that was not fsynced before the cut is lost.

Environment:
    BENCH_ROUNDS: Power cuts per configuration (default 3). The median is reported.
"""

from __future__ import annotations

import json
import os
import statistics
import sys
import time

from tests.lab import Lab, each
from tests.lab.artifacts import CURRENT
from tests.lab.shell import say
from tests.support.cluster import blackout, checks
from tests.support.cluster.operator import Operator
from tests.support.cluster.probe import Probe
from tests.support.cluster.run_modes import MODES, convert
from tests.support.kubeadm.preload import for_kubeadm

VERSION = CURRENT
TIMEOUT = 300.0


def cut(operator: Operator) -> float:
    """Cut the power and return the seconds from power-on to the first answer. Wait for a full recovery."""
    each(lambda host: host.run("sync", timeout=120), operator.hosts)  # kubeadm does not fsync all of its files
    operator.lab.cut_power()
    with Probe(operator.vip, timeout=1.0) as probe:
        begin, powered_on = time.monotonic(), time.time()
        operator.lab.restore_power()
        took = probe.wait_answer(begin, TIMEOUT) - begin
    say(f"/readyz through {operator.vip} {took:.1f} s after power-on")
    blackout.heartbeats(operator, powered_on)
    checks.nodes_ready(operator, TIMEOUT)
    checks.etcd_healthy(operator, TIMEOUT)
    checks.api_servers_ready(operator, TIMEOUT)
    return took


def measure_kubefort(rounds: int) -> dict[str, list[float]]:
    """Return Kubefort's recovery times in seconds, by run mode."""
    found = {}
    with Lab("bench-blackout") as lab:
        operator = Operator.with_hosts(lab, "trixie", VERSION, 3, 0)
        operator.build_from_file()
        for mode in MODES:
            if mode != MODES[0]:
                convert(operator, mode)
            checks.system_pods_ready(operator)
            found[mode] = [cut(operator) for _ in range(rounds)]
    return found


def measure_kubeadm(rounds: int) -> list[float]:
    with Lab("bench-blackout") as lab:
        operator = Operator.with_hosts(lab, "trixie", VERSION, 3, 0)
        kubeadm = for_kubeadm(operator)
        with operator.steps.step("kubeadm init and joins"):
            kubeadm.build()
        checks.nodes_ready(operator)
        checks.etcd_healthy(operator)
        return [cut(operator) for _ in range(rounds)]


def main() -> int:
    rounds = int(os.environ.get("BENCH_ROUNDS", "3"))
    found = {**measure_kubefort(rounds), "kubeadm": measure_kubeadm(rounds)}
    medians = {name: round(statistics.median(times), 1) for name, times in found.items()}
    for name, times in found.items():
        print(f"{name:12} {medians[name]:6.1f} s   ({', '.join(f'{each:.1f}' for each in times)})")
    theirs = medians.pop("kubeadm")
    worst = max(medians.values())
    line = {"bench": "blackout", "ours": worst, "peer": theirs, "ratio": round(worst / theirs, 2), "unit": "s"}
    print(json.dumps({**line, "version": VERSION, "rounds": rounds, "modes": medians}))
    return 0


if __name__ == "__main__":
    sys.exit(main())
