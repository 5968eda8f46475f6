"""make bench-idle: measure the memory and CPU use of the agents and the coordinator in an idle five-host cluster.

Memory is RSS, so shared pages count for every process. CPU is that of the service's whole cgroup, including child
processes, in percent of one core.

Environment:
    BENCH_SECONDS: How long to measure (default 300).
    BENCH_LAB: Name of a running lab with hosts cp1, ... and w1, ... to measure instead, such as `demo`.
"""

import json
import os
import statistics
import sys
import time
from dataclasses import dataclass

from tests.lab import Host, Lab
from tests.lab.artifacts import CURRENT
from tests.lab.shell import say
from tests.support.cluster import checks
from tests.support.cluster.operator import Operator

VERSION = CURRENT
SETTLE = 60.0
GOALS = {"agent_cpu_percent": 0.3, "coordinator_cpu_percent": 0.3}


@dataclass(frozen=True)
class Usage:
    """One sample of a service: the RSS of all its processes in MB, and the CPU seconds used by its cgroup."""

    rss_mb: float
    cpu_s: float


def sample_usage(host: Host, unit: str) -> Usage:
    """Sample a service. Raise CommandError if it is not running."""
    group = host.run("systemctl", "show", "--property=ControlGroup", "--value", unit).strip()
    pids = host.run("cat", f"/sys/fs/cgroup/systemd{group}/cgroup.procs", check=False).split()
    if not pids or not pids[0].isdigit():
        pids = host.run("cat", f"/sys/fs/cgroup{group}/cgroup.procs").split()
    rss = 0
    for pid in pids:
        status = host.run("cat", f"/proc/{pid}/status", check=False)
        rss += next((int(line.split()[1]) for line in status.splitlines() if line.startswith("VmRSS")), 0)
    return Usage(rss / 1000, cpu_seconds(host, group, pids))


def cpu_seconds(host: Host, group: str, pids: list[str]) -> float:
    """Return CPU time from cgroup accounting if available, otherwise from the processes and their reaped children."""
    for path in (f"/sys/fs/cgroup/cpuacct{group}/cpuacct.usage", f"/sys/fs/cgroup/cpu,cpuacct{group}/cpuacct.usage"):
        if host.exists(path):
            return int(host.read(path)) / 1e9
    stat = f"/sys/fs/cgroup{group}/cpu.stat"
    if host.exists(stat):
        return int(host.read(stat).split()[1]) / 1e6
    ticks = 0
    for pid in pids:
        fields = host.run("cat", f"/proc/{pid}/stat", check=False).rpartition(")")[2].split()
        ticks += sum(map(int, fields[11:15])) if fields else 0
    return ticks / os.sysconf("SC_CLK_TCK")


def measure(hosts: list[Host], seconds: float) -> dict[str, float]:
    """Return memory (median over time) and CPU use of the busiest coordinator, and of the average agent."""
    watched = [(host, "kubefort-agent.service") for host in hosts]
    watched += [(host, "kubefort-coordinator.service") for host in hosts if host.name.startswith("cp")]
    samples = [[sample_usage(host, unit) for host, unit in watched]]
    begin = time.monotonic()
    while (now := time.monotonic()) < begin + seconds:
        time.sleep(min(20.0, begin + seconds - now))
        samples.append([sample_usage(host, unit) for host, unit in watched])
    took = time.monotonic() - begin
    rss = [statistics.median(sample[i].rss_mb for sample in samples) for i in range(len(watched))]
    cpu = [(samples[-1][i].cpu_s - samples[0][i].cpu_s) / took * 100 for i in range(len(watched))]
    for (host, unit), mb, percent in zip(watched, rss, cpu, strict=True):
        print(f"{host.name:4} {unit:30} {mb:6.1f} MB {percent:6.2f} %")
    return {
        "agent_rss_mb": round(statistics.mean(rss[: len(hosts)]), 1),
        "largest_agent_rss_mb": round(max(rss[: len(hosts)]), 1),
        "agent_cpu_percent": round(statistics.mean(cpu[: len(hosts)]), 2),
        "coordinator_rss_mb": round(max(rss[len(hosts) :]), 1),
        "coordinator_cpu_percent": round(max(cpu[len(hosts) :]), 2),
    }


def report(found: dict[str, float], seconds: float) -> None:
    """Print the final JSON line. `ratio` is the highest ratio of a measurement to its goal. Memory has none."""
    rows = [
        {"event": name, "ours": found[name], "peer": goal, "ratio": round(found[name] / goal, 2)}
        for name, goal in GOALS.items()
    ]
    worst = max(rows, key=lambda row: float(str(row["ratio"])))
    line = {"bench": "idle", "ours": worst["ours"], "peer": worst["peer"], "ratio": worst["ratio"]}
    print(json.dumps({**line, "unit": worst["event"], "seconds": seconds, **found, "rows": rows}))


def main() -> int:
    seconds = float(os.environ.get("BENCH_SECONDS", "300"))
    existing_lab = os.environ.get("BENCH_LAB")
    if existing_lab:
        report(measure(Lab(existing_lab).hosts, seconds), seconds)
        return 0
    with Lab("bench-idle") as lab:
        operator = Operator.with_hosts(lab, "trixie", VERSION, 3, 2)
        operator.build_from_file()
        checks.nodes_ready(operator)
        checks.system_pods_ready(operator)
        say(f"idle: {SETTLE:.0f} s to settle, {seconds:.0f} s to measure")
        time.sleep(SETTLE)
        report(measure(operator.hosts, seconds), seconds)
    return 0


if __name__ == "__main__":
    sys.exit(main())
