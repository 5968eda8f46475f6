"""`make soak`: power cuts at random moments under a writer, of one host or of all, again and again.

CUTS (30)           how many; every third is one of all hosts
MODE (static-pod)   how the control plane runs; mixed: each component of each host as chance will have it
SEED                of the random choices; printed
VERSION (v1.34.3)   of Kubernetes

Exits non-zero when anything that was acknowledged is lost, or the cluster is not whole again without anybody's help;
then the hosts' logs are in build/logs/soak.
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


def cut(operator: Operator, victims: list[Host], dice: random.Random, number: int) -> Load:
    """A writer is at work when it happens."""
    names = "all hosts" if victims == operator.hosts else victims[0].name
    with operator.steps.step(f"{number}. power cut of {names}"):
        with Load(operator, reads=1, watches=0, timeout=2.0, name=f"cut-{number}") as load:
            time.sleep(dice.uniform(1, 3))
            operator.lab.cut_power(*victims)
            time.sleep(dice.uniform(0, 3))
            back = time.time()
            operator.lab.restore_power(*victims)
            operator.retry("the API answers", lambda: operator.kubectl("get", "--raw=/readyz").strip() == "ok", 180)
        if not load.created:
            raise LabError("the writer was never answered: this cut would prove nothing")
        blackout.heartbeats(operator, back)
        checks.whole(operator)
        nothing_lost(load)
    operator.steps.figure("  writes acknowledged, all there", str(len(load.created)))
    return load


def nothing_lost(load: Load) -> None:
    if lost := load.lost():
        raise LabError(f"{load.name}: {len(lost)} of {len(load.created)} acknowledged writes are lost, first {lost[0]}")


def series(hosts: list[Host], cuts: int, dice: random.Random) -> list[list[Host]]:
    """Whose power is cut, cut by cut."""
    found = [hosts] * (cuts // 3)
    found += [[dice.choice(hosts)] for _ in range(cuts - len(found))]
    dice.shuffle(found)
    return found


def main() -> int:
    cuts, seed = int(os.environ.get("CUTS") or "30"), int(os.environ.get("SEED") or random.randrange(10**6))
    mode = os.environ.get("MODE") or run_modes.MODES[0]
    if mode not in (*run_modes.MODES, run_modes.MIXED):
        print(f"error: MODE={mode}: there are {', '.join((*run_modes.MODES, run_modes.MIXED))}", file=sys.stderr)
        return 2
    repeat = f"make soak MODE={mode} CUTS={cuts} SEED={seed}"
    print(repeat, flush=True)
    dice = random.Random(seed)
    with Lab("soak") as lab:
        operator = Operator.with_hosts(lab, "trixie", os.environ.get("VERSION") or CURRENT, 3, 1)
        try:
            run_modes.build(operator, mode, dice)
            checks.deploy_echo(operator)
            checks.whole(operator)
            planned = enumerate(series(operator.hosts, cuts, dice), 1)
            loads = [cut(operator, victims, dice, number) for number, victims in planned]
            for load in loads:  # nor by a later cut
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
