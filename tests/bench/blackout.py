"""make bench-blackout: time from power-on to the API and to an application, after a cut of all hosts.

Measures three Kubefort control planes in each run mode, then three kubeadm control planes with keepalived configured as
kubeadm documents. Each ratio compares Kubefort's slowest run mode with kubeadm.
    ratio: Until the first /readyz through the virtual IP.
    app_ratio: Until a pod on cp3 reads a row from PostgreSQL on cp2, through a Service and by its DNS name.

Both clusters have the same pods, with their images on the hosts, and a pod network of bridges and routes. The hosts
sync their disks before each cut, because kubeadm does not.

Environment:
    BENCH_ROUNDS: Power cuts per configuration (default 3). The median is reported.
"""

import json
import os
import re
import statistics
import sys
import time
from typing import NamedTuple

from tests.lab import Host, Lab, each, postgres
from tests.lab.artifacts import CURRENT
from tests.lab.shell import say
from tests.support.cluster import blackout, checks, database, workloads
from tests.support.cluster.operator import Operator
from tests.support.cluster.probe import Probe
from tests.support.cluster.run_modes import MODES, convert
from tests.support.kubeadm.preload import for_kubeadm

VERSION = CURRENT
TIMEOUT = 300.0
READER = f"""
server='host={database.NAME}.default.svc.cluster.local. user=postgres connect_timeout=1'
query="SELECT 'read at ' || extract(epoch FROM clock_timestamp()) FROM {database.TABLE} LIMIT 1"
until psql "$server" --no-align --tuples-only --command="$query" 2>/dev/null; do sleep 0.2; done
exec sleep 1000000
"""
"""Logs the time of its first read, and only if the table has a row. Lab hosts share this machine's clock."""


class Recovery(NamedTuple):
    """Seconds from a power-on."""

    api: float
    app: float


def deploy(operator: Operator) -> None:
    """Run the database and its reader, and wait for the first read."""
    _, server, client = operator.hosts

    def load(host: Host) -> None:
        host.put(postgres.ensure(), "/root/postgres.tar")
        host.run("ctr", "-n=k8s.io", "images", "import", "/root/postgres.tar", timeout=300)

    with operator.steps.step("start PostgreSQL and its reader"):
        each(load, (server, client))
        database.deploy(operator, server, postgres.IMAGE)
        reader = workloads.deployment(
            "reader",
            1,
            {"image": postgres.IMAGE, "command": ["sh", "-c", READER]},
            nodeSelector={"kubernetes.io/hostname": client.name},
            dnsConfig={"options": [{"name": name, "value": "1"} for name in ("timeout", "attempts")]},
        )
        database.apply(operator, reader)
        first_read(operator, 0)
    dns = operator.get("pods", "--namespace=kube-system", "--selector=k8s-app=kube-dns")["items"]
    say(f"CoreDNS runs on {', '.join(sorted(pod['spec'].get('nodeName', '') for pod in dns))}")


def first_read(operator: Operator, since: float) -> float:
    """Wait for a read after `since`, and return its time. Watch the log file, which costs the cluster nothing."""

    def reads() -> list[float]:
        log = operator.hosts[-1].run("sh", "-c", "cat /var/log/pods/default_reader-*/reader/*.log")
        return [at for at in map(float, re.findall(r"read at ([\d.]+)\n", log)) if at > since]

    operator.retry("a pod reads a row", reads, TIMEOUT)
    return min(reads())


def cut(operator: Operator) -> Recovery:
    """Cut the power, measure the recovery, and wait until it is complete."""
    each(lambda host: host.run("sync", timeout=120), operator.hosts)  # kubeadm does not fsync all of its files
    operator.lab.cut_power()
    with Probe(operator.vip, timeout=1.0) as probe:
        begin, powered_on = time.monotonic(), time.time()
        operator.lab.restore_power()
        api = probe.wait_answer(begin, TIMEOUT) - begin
    app = first_read(operator, powered_on) - powered_on
    say(f"/readyz through {operator.vip} {api:.1f} s after power-on, a row after {app:.1f} s")
    blackout.heartbeats(operator, powered_on)
    checks.nodes_ready(operator, TIMEOUT)
    checks.etcd_healthy(operator, TIMEOUT)
    checks.api_servers_ready(operator, TIMEOUT)
    return Recovery(api, app)


def measure_kubefort(rounds: int) -> dict[str, list[Recovery]]:
    """Return Kubefort's recoveries by run mode."""
    found = {}
    with Lab("bench-blackout") as lab:
        operator = Operator.with_hosts(lab, "trixie", VERSION, 3, 0)
        operator.build_from_file()
        deploy(operator)
        for mode in MODES:
            if mode != MODES[0]:
                convert(operator, mode)
            checks.system_pods_ready(operator)
            found[mode] = [cut(operator) for _ in range(rounds)]
    return found


def measure_kubeadm(rounds: int) -> list[Recovery]:
    with Lab("bench-blackout") as lab:
        operator = Operator.with_hosts(lab, "trixie", VERSION, 3, 0)
        kubeadm = for_kubeadm(operator)
        each(kubeadm.keep_network, operator.hosts)
        with operator.steps.step("kubeadm init and joins"):
            kubeadm.build()
        checks.nodes_ready(operator)
        checks.etcd_healthy(operator)
        deploy(operator)
        checks.system_pods_ready(operator)
        return [cut(operator) for _ in range(rounds)]


def compare(title: str, found: dict[str, list[float]]) -> dict[str, object]:
    """Print each configuration's seconds, and return the fields of the result."""
    medians = {name: round(statistics.median(times), 1) for name, times in found.items()}
    print(title)
    for name, times in found.items():
        print(f"  {name:12} {medians[name]:6.1f} s   ({', '.join(f'{each:.1f}' for each in times)})")
    theirs = medians.pop("kubeadm")
    worst = max(medians.values())
    return {"ours": worst, "peer": theirs, "ratio": round(worst / theirs, 2), "modes": medians}


def main() -> int:
    rounds = int(os.environ.get("BENCH_ROUNDS", "3"))
    found = {**measure_kubefort(rounds), "kubeadm": measure_kubeadm(rounds)}
    api = compare("until /readyz", {name: [one.api for one in times] for name, times in found.items()})
    app = compare("until a pod reads a row", {name: [one.app for one in times] for name, times in found.items()})
    line = {"bench": "blackout", **api, **{f"app_{name}": value for name, value in app.items()}}
    print(json.dumps({**line, "unit": "s", "version": VERSION, "rounds": rounds}))
    return 0


if __name__ == "__main__":
    sys.exit(main())
