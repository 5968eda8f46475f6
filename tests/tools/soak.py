"""`make soak`: repeatedly cut the power of one host or all hosts at random times, under write load.

Environment:
    CUTS: Number of power cuts (default 30). A third of them hit all hosts.
    MODE: Run mode of the control plane (default static-pod). "mixed" picks one at random per component and host.
    SEED: Seed for the random choices. It is printed at the start.
    VERSION: Kubernetes version (default: the lab's current version).

Exits non-zero if an acknowledged write is lost or the cluster does not recover by itself. The hosts' logs are then
saved in build/logs/soak.
"""

from __future__ import annotations

import os
import random
import sys
import time

from tests.lab import Host, Lab
from tests.lab.artifacts import CURRENT
from tests.lab.shell import LabError
from tests.support.cluster import blackout, checks, run_modes
from tests.support.cluster.load import Load
from tests.support.cluster.operator import Operator
from tests.support.paths import REPOSITORY

LOGS = REPOSITORY / "build" / "logs" / "soak"


def cut(operator: Operator, victims: list[Host], rng: random.Random, number: int) -> Load:
    """Cut the power of `victims` under write load, and check that the cluster recovers without data loss."""
    names = "all hosts" if victims == operator.hosts else victims[0].name
    with operator.steps.step(f"{number}. power cut of {names}"):
        with Load(operator, reads=1, watches=0, timeout=2.0, name=f"cut-{number}") as load:
            time.sleep(rng.uniform(1, 3))
            operator.lab.cut_power(*victims)
            time.sleep(rng.uniform(0, 3))
            powered_on = time.time()
            operator.lab.restore_power(*victims)
            operator.retry("the API answers", lambda: operator.kubectl("get", "--raw=/readyz").strip() == "ok", 180)
        if not load.created:
            raise LabError("no write succeeded, so this power cut proves nothing")
        blackout.heartbeats(operator, powered_on)
        checks.cluster_works(operator)
        nothing_lost(load)
    operator.steps.figure("  acknowledged writes, none lost", str(len(load.created)))
    return load


def nothing_lost(load: Load) -> None:
    if lost := load.lost():
        raise LabError(f"{load.name}: {len(lost)} of {len(load.created)} acknowledged writes are lost, first {lost[0]}")


def series(hosts: list[Host], cuts: int, rng: random.Random) -> list[list[Host]]:
    """Return the hosts to power off, for each cut."""
    found = [hosts] * (cuts // 3)
    found += [[rng.choice(hosts)] for _ in range(cuts - len(found))]
    rng.shuffle(found)
    return found


def main() -> int:
    cuts, seed = int(os.environ.get("CUTS") or "30"), int(os.environ.get("SEED") or random.randrange(10**6))
    mode = os.environ.get("MODE") or run_modes.MODES[0]
    if mode not in (*run_modes.MODES, run_modes.MIXED):
        print(f"error: MODE={mode}: expected one of {', '.join((*run_modes.MODES, run_modes.MIXED))}", file=sys.stderr)
        return 2
    repeat = f"make soak MODE={mode} CUTS={cuts} SEED={seed}"
    print(repeat, flush=True)
    rng = random.Random(seed)
    with Lab("soak") as lab:
        operator = Operator.with_hosts(lab, "trixie", os.environ.get("VERSION") or CURRENT, 3, 1)
        try:
            run_modes.build(operator, mode, rng)
            checks.deploy_echo(operator)
            checks.cluster_works(operator)
            planned = enumerate(series(operator.hosts, cuts, rng), 1)
            loads = [cut(operator, victims, rng, number) for number, victims in planned]
            for load in loads:  # a later cut must not lose earlier writes either
                nothing_lost(load)
            checks.nothing_to_change(operator)
        except LabError as error:
            print(f"error: {error}", file=sys.stderr)
            lab.logs(LOGS)
            return 1
        finally:
            print(f"\n{operator.steps.table()}\n{repeat}")
    return 0


if __name__ == "__main__":
    sys.exit(main())
