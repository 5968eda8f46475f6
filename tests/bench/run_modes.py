"""make bench-run-modes: compare the cost of running the control plane as static pods, units and Docker containers.

For each run mode, a cluster is upgraded by one minor version. Then each component is measured on one host.

Measurements:
    upgrade: Seconds that `kfctl bundle add` and `kfctl upgrade apply` take.
    memory: RSS in MB, including overhead (container shim, pause process, Docker daemon).
    restart: Seconds without a successful health check during `kfctl restart`.
    start: Seconds from power-on to the first successful health check.

Environment:
    BENCH_CONTROL_PLANES: 1 or 3 (default 3).
    BENCH_ROUNDS: Restarts of each component, and boots of the host (default 3). The median is reported.

Prints the results by component, a Markdown summary table, and one JSON object.
"""

import json
import os
import statistics
import sys
import time

from tests.lab import Host, Lab, bundle
from tests.lab.artifacts import CURRENT, PREVIOUS_MINOR
from tests.lab.shell import say
from tests.support.cluster import checks
from tests.support.cluster.operator import BUNDLE, Operator
from tests.support.cluster.probe import Health
from tests.support.cluster.run_modes import COMPONENTS, MODES, build, resident

OLD, VERSION = PREVIOUS_MINOR, CURRENT
SETTLE = 20.0
TIMEOUT = 240.0

Figures = dict[str, dict[str, float]]
"""Measurement → component → value."""


def restart(operator: Operator, host: Host, component: str) -> float:
    """Restart a component and return its downtime in seconds."""
    with Health(host, component) as health:
        answers = health.of[component]
        begin = answers.wait_answer(time.monotonic(), TIMEOUT)
        operator.first.run("kfctl", "restart", component, f"--host={host.name}", timeout=900)
        answers.wait_answer(time.monotonic(), TIMEOUT)
    return answers.longest_gap(begin)


def start(operator: Operator, host: Host) -> dict[str, float]:
    """Crash and boot the host. Return the seconds from power-on to each component's first healthy answer."""
    host.crash()
    begin = time.monotonic()
    host.start()
    with Health(host) as health:
        took = {name: answers.wait_answer(begin, TIMEOUT) - begin for name, answers in health.of.items()}
    checks.etcd_healthy(operator, TIMEOUT)
    checks.api_servers_ready(operator, TIMEOUT)
    return took


def upgrade(operator: Operator) -> float:
    """Upgrade the cluster and return the seconds taken, including the distribution of artifacts."""
    operator.first.put(bundle.ensure(VERSION), f"{BUNDLE}-new")
    begin = time.monotonic()
    operator.first.run("kfctl", "bundle", "add", f"{BUNDLE}-new", timeout=600)
    say(operator.first.run("kfctl", "upgrade", "apply", VERSION, "--yes", timeout=3000))
    return time.monotonic() - begin


def measure(operator: Operator, rounds: int) -> Figures:
    """Measure the last control-plane host, which runs the coordinator only if it is the only one."""
    host, upgraded = operator.control_planes[-1], upgrade(operator)
    say(f"{SETTLE:.0f} s to settle")
    time.sleep(SETTLE)
    memory = resident(host)
    restarts = {name: [restart(operator, host, name) for _ in range(rounds)] for name in COMPONENTS}
    starts = [start(operator, host) for _ in range(rounds)]
    return {
        "upgrade": {"all": upgraded},
        "memory": memory,
        "restart": {name: statistics.median(found) for name, found in restarts.items()},
        "start": {name: statistics.median(each[name] for each in starts) for name in COMPONENTS},
    }


def table(found: dict[str, Figures]) -> str:
    """Return the summary table, by run mode."""
    rows = {
        "memory of the four components on a host": [
            f"{sum(each['memory'].values()):.0f} MB" for each in found.values()
        ],
        "power-on to the API server's first answer": [
            f"{each['start']['kube-apiserver']:.1f} s" for each in found.values()
        ],
        **{
            f"downtime during a restart of {name}": [f"{each['restart'][name]:.1f} s" for each in found.values()]
            for name in ("etcd", "kube-apiserver")
        },
        "duration of a minor upgrade": [f"{each['upgrade']['all']:.0f} s" for each in found.values()],
    }
    return "\n".join(f"| {title} | {' | '.join(cells)} |" for title, cells in rows.items())


def details(found: dict[str, Figures]) -> str:
    """Return a table with one line for each measurement and component."""
    lines = [f"{'':36}" + "".join(f"{mode:>12}" for mode in found)]
    for what, unit in (("memory", "MB"), ("restart", "s"), ("start", "s")):
        for name in (*COMPONENTS, "dockerd"):
            cells = [f"{each[what][name]:12.1f}" if name in each[what] else f"{'':12}" for each in found.values()]
            if any(cell.strip() for cell in cells):
                lines.append(f"{what:8} {name:24} {unit:2}" + "".join(cells))
    return "\n".join(lines)


def main() -> int:
    rounds, planes = int(os.environ.get("BENCH_ROUNDS", "3")), int(os.environ.get("BENCH_CONTROL_PLANES", "3"))
    found: dict[str, Figures] = {}
    for mode in MODES:
        with Lab("bench-run-modes") as lab:
            operator = Operator.with_hosts(lab, "trixie", OLD, planes, 0, with_vip=planes > 1)
            build(operator, mode)
            found[mode] = measure(operator, rounds)
        print(f"{details(found)}\n", file=sys.stderr)
    print(f"{details(found)}\n\n{table(found)}\n")
    rounded = {
        mode: {what: {name: round(value, 1) for name, value in values.items()} for what, values in figures.items()}
        for mode, figures in found.items()
    }
    print(json.dumps({"bench": "runmodes", "version": VERSION, "rounds": rounds, "controlPlanes": planes, **rounded}))
    return 0


if __name__ == "__main__":
    sys.exit(main())
