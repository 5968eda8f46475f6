"""make bench-blackout: time from power-on to the API and to an application, after a cut of all hosts.

Measures three Kubefort control planes in each run mode, then three kubeadm control planes with keepalived configured as
kubeadm documents. Each ratio compares Kubefort's slowest run mode with kubeadm.
    ratio: Until the first /readyz through the virtual IP.
    app_ratio: Until a pod on cp3 reads a row from PostgreSQL on cp2, through a Service and by its DNS name.

`floor` is the time of that run mode's hosts with nothing of Kubefort running: the package is removed, a unit restores
the pod routes, and cp1 has the virtual IP for good. Its API counts as ready with the first API server. Kubernetes'
own waits, for etcd's peers and for the old leases, are part of it.

Both clusters have the same pods, with their images on the hosts, and a pod network of bridges and routes. The hosts
sync their disks before each cut, because kubeadm does not. etcd has a Raft snapshot, as after a cluster's first hour.

Environment:
    BENCH_ROUNDS: Power cuts per configuration (default 3). The median and the worst are reported.
"""

import contextlib
import json
import os
import re
import statistics
import sys
import time
from collections.abc import Iterator, Sequence
from typing import NamedTuple

from tests.lab import Host, Lab, each, postgres
from tests.lab.artifacts import CURRENT
from tests.lab.shell import say, until
from tests.support.cluster import blackout, checks, database, workloads
from tests.support.cluster.operator import Operator, package
from tests.support.cluster.probe import Probe
from tests.support.cluster.run_modes import MODES, convert
from tests.support.kubeadm.preload import for_kubeadm

VERSION = CURRENT
TIMEOUT = 300.0
PROBE_INTERVAL_S = 0.2
READER = f"""
server='host={database.NAME}.default.svc.cluster.local. user=postgres connect_timeout=1'
query="SELECT 'read at ' || extract(epoch FROM clock_timestamp()) FROM {database.TABLE} LIMIT 1"
until psql "$server" --no-align --tuples-only --command="$query" 2>/dev/null; do sleep 0.2; done
exec sleep 1000000
"""
"""Logs the time of its first read, and only if the table has a row. Lab hosts share this machine's clock."""
STATIC_VIP = "/etc/systemd/system/static-vip.service"
STATIC_VIP_UNIT = """\
[Unit]
After=network.target

[Service]
Type=oneshot
RemainAfterExit=yes
ExecStart=ip address add {vip}/32 dev eth0
ExecStop=ip address del {vip}/32 dev eth0

[Install]
WantedBy=multi-user.target
"""


class Recovery(NamedTuple):
    """Seconds from a power-on."""

    api: float
    app: float


def deploy(operator: Operator) -> None:
    """Age etcd, run the database and its reader, and wait for the first read."""
    blackout.age_etcd(operator)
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


def cut(operator: Operator, api_addresses: Sequence[str]) -> Recovery:
    """Cut the power, measure the recovery, and wait until it is complete. The first ready API address counts."""
    each(lambda host: host.run("sync", timeout=120), operator.hosts)  # kubeadm does not fsync all of its files
    operator.lab.cut_power()
    with contextlib.ExitStack() as stack:
        # Each request costs a starting API server a TLS handshake, so all configurations get the same number.
        interval_s = PROBE_INTERVAL_S * len(api_addresses)
        probes = [stack.enter_context(Probe(address, interval_s, timeout=1.0)) for address in api_addresses]
        begin, powered_on = time.monotonic(), time.time()
        operator.lab.restore_power()
        until("the API is ready", lambda: any(probe.answers for probe in probes), TIMEOUT, interval=0.1)
    api = min(answer for probe in probes for answer in probe.answers) - begin
    app = first_read(operator, powered_on) - powered_on
    say(f"/readyz {api:.1f} s after power-on, a row after {app:.1f} s")
    blackout.heartbeats(operator, powered_on)
    checks.nodes_ready(operator, TIMEOUT)
    checks.etcd_healthy(operator, TIMEOUT)
    checks.api_servers_ready(operator, TIMEOUT)
    return Recovery(api, app)


@contextlib.contextmanager
def without_kubefort(operator: Operator) -> Iterator[None]:
    """Remove the package from all hosts, and install it again afterwards."""
    each(lambda host: host.run("dpkg", "--remove", "kubefort", timeout=180), operator.hosts)
    operator.first.write(STATIC_VIP, STATIC_VIP_UNIT.format(vip=operator.vip))
    operator.first.run("systemctl", "enable", "--now", STATIC_VIP)
    yield
    operator.first.run("systemctl", "disable", "--now", "static-vip")
    each(lambda host: host.run("dpkg", "--install", f"/root/{package().name}", timeout=180), operator.hosts)
    operator.retry("kfctl status is healthy", lambda: operator.first.run("kfctl", "status"), TIMEOUT)


def measure_kubefort(rounds: int) -> tuple[dict[str, list[Recovery]], dict[str, list[Recovery]]]:
    """Return Kubefort's recoveries by run mode, and those of the same hosts without Kubefort."""
    found = {}
    floors = {}
    with Lab("bench-blackout") as lab:
        operator = Operator.with_hosts(lab, "trixie", VERSION, 3, 0)
        operator.build_from_file()
        deploy(operator)
        for mode in MODES:
            if mode != MODES[0]:
                convert(operator, mode)
            checks.system_pods_ready(operator)
            found[mode] = [cut(operator, [operator.vip]) for _ in range(rounds)]
            with without_kubefort(operator):
                floors[mode] = [cut(operator, [host.address for host in operator.hosts]) for _ in range(rounds)]
    return found, floors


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
        return [cut(operator, [operator.vip]) for _ in range(rounds)]


def compare(
    title: str, ours: dict[str, list[float]], floors: dict[str, list[float]], peer: list[float]
) -> dict[str, object]:
    """Print each configuration's seconds, and return the fields of the result."""
    print(title)
    rows = {**ours, **{f"{mode}, floor": times for mode, times in floors.items()}, "kubeadm": peer}
    for name, times in rows.items():
        print(f"  {name:18} {median(times):6.1f} s   ({', '.join(f'{seconds:.1f}' for seconds in times)})")
    medians = {mode: median(times) for mode, times in ours.items()}
    slowest_mode = max(medians, key=lambda mode: medians[mode])
    slowest = medians[slowest_mode]
    floor = median(floors[slowest_mode])
    return {
        "ours": slowest,
        "peer": median(peer),
        "ratio": round(slowest / median(peer), 2),
        "floor": floor,
        "floor_ratio": round(slowest / floor, 2),
        "worst": round(max(max(times) for times in ours.values()), 1),
        "peer_worst": round(max(peer), 1),
        "modes": medians,
    }


def median(times: list[float]) -> float:
    return round(statistics.median(times), 1)


def main() -> int:
    rounds = int(os.environ.get("BENCH_ROUNDS", "3"))
    ours, floors = measure_kubefort(rounds)
    peer = measure_kubeadm(rounds)

    def compare_field(title: str, field: str) -> dict[str, object]:
        def seconds(recoveries: list[Recovery]) -> list[float]:
            return [getattr(recovery, field) for recovery in recoveries]

        ours_s = {mode: seconds(recoveries) for mode, recoveries in ours.items()}
        floors_s = {mode: seconds(recoveries) for mode, recoveries in floors.items()}
        return compare(title, ours_s, floors_s, seconds(peer))

    api = compare_field("until /readyz", "api")
    app = compare_field("until a pod reads a row", "app")
    line = {"bench": "blackout", **api, **{f"app_{name}": value for name, value in app.items()}}
    print(json.dumps({**line, "unit": "s", "version": VERSION, "rounds": rounds}))
    return 0


if __name__ == "__main__":
    sys.exit(main())
