"""Measure whether a tenant can stop or steer Kubefort, on one control-plane host and one worker. Requires root.

A user with the role `edit`, in one namespace under Pod Security's `baseline`, runs bounded attacks, several at once.
Meanwhile a managed file is deleted on the worker, `doctor` must name two planted faults, and another namespace must
keep one Service address and get another. If such a window shows harm that any of its attacks can have done, each runs
again alone, which takes about two minutes each.

ATTACKS  Attacks or numbers of windows, separated by commas or spaces (default: all). `none` watches without an attack.
ALONE    0 repeats nothing alone. `worked` is then null for an attack that is only a suspect.

The last line has `restarts` and `false_errors` (goal: 0) and `slowest_repair_s` (goal: 30), without the repetitions.
An error that is true only because an attack worked counts as false. The exit code is 1 if anything is `unmeasured`.
"""

import json
import os
import sys
from collections.abc import Sequence
from typing import Any

from tests.lab import Lab, say
from tests.lab.artifacts import CURRENT
from tests.support.cluster import services, tenant_cases
from tests.support.cluster.operator import Operator
from tests.support.cluster.tenant_attacks import WINDOWS
from tests.support.cluster.tenant_watch import Attack, Window, noting, watch
from tests.support.paths import REPOSITORY


def chosen(text: str) -> list[list[Attack]]:
    """Return the windows for a value of ATTACKS."""
    words = {*text.replace(",", " ").split()}
    numbered = {str(number): attacks for number, attacks in enumerate(WINDOWS, 1)}
    known = ["none", *numbered, *(each.__name__ for attacks in WINDOWS for each in attacks)]
    if unknown := words.difference(known):
        sys.exit(f"cannot run {', '.join(unknown)}: expected some of {', '.join(known)}")
    found = ([each for each in all_ if not words or words & {n, each.__name__}] for n, all_ in numbered.items())
    return [*([[]] if "none" in words else []), *filter(None, found)]


def run(operator: Operator, attacks: Sequence[Attack]) -> Window:
    """Watch one window. After harm, restart Kubefort, so that no hang or back-off reaches into the next."""
    with operator.steps.step(", ".join(each.__name__ for each in attacks) or "no attack"):
        window = watch(operator, attacks)
    say(f"repairs took {window.repairs_s} s; {[*window.shared_harms, *window.harms.values()] or 'no harm'}")
    with noting(window.unmeasured.append, "the cluster did not recover"):
        if window.shared_harms or window.harms:
            for host, unit in ((operator.first, "kubefort-coordinator"), (operator.workers[0], "kubefort-agent")):
                host.run("sh", "-c", f"systemctl kill --signal=KILL {unit}; systemctl restart {unit}", timeout=120)
        operator.retry("kfctl status is healthy", lambda: operator.first.run("kfctl", "status"), 180, 2)
    return window


def row(attack: Attack, window: Window, *, alone: bool) -> dict[str, Any]:
    name = attack.__name__
    harms = [*filter(None, [window.harms.get(name)]), *(window.shared_harms if alone else ())]
    doubts = [*window.unmeasured, *(f"in its window: {each}" for each in window.shared_harms)]
    if name in window.not_in_effect:
        harms, doubts = [], [window.not_in_effect[name]]
    return {
        "attack": name,
        "known_case": attack.__module__ == tenant_cases.__name__,
        "worked": True if harms else None if doubts else False,
        "why": "; ".join(harms or doubts) or "in effect, and no harm was seen",
        "repair_s": max(window.repairs_s, default=None),
    }


def measure(operator: Operator, groups: Sequence[Sequence[Attack]], *, repeat: bool) -> dict[str, Any]:
    windows, repeated, rows = list[Window](), list[Window](), list[dict[str, Any]]()
    for attacks in groups:
        windows.append(window := run(operator, attacks))
        for attack in attacks:
            if repeat and window.shared_harms and len(attacks) > 1:
                repeated.append(run(operator, [attack]))
                rows.append(row(attack, repeated[-1], alone=True))
            else:
                rows.append(row(attack, window, alone=len(attacks) == 1))
            print("{attack:<22} worked: {worked!s:<6} {why!a}".format(**rows[-1]), flush=True)
    return {
        "bench": "tenant",
        "restarts": sum(len(each.restarts) for each in windows),
        "false_errors": sum(len(each.false_errors) for each in windows),
        "slowest_repair_s": max((seconds for each in windows for seconds in each.repairs_s), default=None),
        "harmed_windows": sum(bool(each.shared_harms or each.harms) for each in windows),
        "cases_worked": sum(bool(each["worked"]) for each in rows if each["known_case"]),
        "others_worked": sum(bool(each["worked"]) for each in rows if not each["known_case"]),
        "unmeasured": [what for each in windows + repeated for what in (*each.unmeasured, *each.not_in_effect)],
        "rows": rows,
    }


def main() -> int:
    groups = chosen(os.environ.get("ATTACKS", ""))
    with Lab("bench-tenant") as lab:
        operator = Operator.with_hosts(lab, "trixie", CURRENT, 1, 1, with_vip=False)
        services.configure(operator, 10)
        operator.settings["networkPolicies"] = "unmanaged"  # an attack tries to hide that nothing enforces a policy
        operator.build()
        services.publish(operator)
        result = measure(operator, groups, repeat=os.environ.get("ALONE") != "0")
        lab.logs(REPOSITORY / "build/logs/bench-tenant")
    print(operator.steps.table())
    print(json.dumps(result))
    return 1 if result["unmeasured"] else 0


if __name__ == "__main__":
    sys.exit(main())
