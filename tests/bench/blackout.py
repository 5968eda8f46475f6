"""make bench-blackout: the power of all hosts is cut; from its return to the first /readyz through the virtual IP.

Three control planes of ours in each run mode, then three of kubeadm's with keepalived as its documents have it, in one
run. What was not fsynced before the cut is gone. BENCH_ROUNDS: cuts of each, medians count (3).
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
    """Seconds from the power's return to the first answer; the cluster is whole again afterwards."""
    each(lambda host: host.run("sync", timeout=120), operator.hosts)  # kubeadm's own files are not all fsynced
    operator.lab.cut_power()
    with Probe(operator.vip, timeout=1.0) as probe:
        begin, back = time.monotonic(), time.time()
        operator.lab.restore_power()
        took = probe.wait_answer(begin, TIMEOUT) - begin
    say(f"/readyz through {operator.vip} {took:.1f} s after the power's return")
    blackout.heartbeats(operator, back)
    checks.nodes_ready(operator, TIMEOUT)
    checks.etcd_healthy(operator, TIMEOUT)
    checks.api_servers_ready(operator, TIMEOUT)
    return took


def ours(rounds: int) -> dict[str, list[float]]:
    """Run mode → seconds."""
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


def peer(rounds: int) -> list[float]:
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
    found = {**ours(rounds), "kubeadm": peer(rounds)}
    middle = {name: round(statistics.median(times), 1) for name, times in found.items()}
    for name, times in found.items():
        print(f"{name:12} {middle[name]:6.1f} s   ({', '.join(f'{each:.1f}' for each in times)})")
    theirs = middle.pop("kubeadm")
    worst = max(middle.values())
    line = {"bench": "blackout", "ours": worst, "peer": theirs, "ratio": round(worst / theirs, 2), "unit": "s"}
    print(json.dumps({**line, "version": VERSION, "rounds": rounds, "modes": middle}))
    return 0


if __name__ == "__main__":
    sys.exit(main())
