"""make bench-overload: what stalls and overload do to clients, compared with keepalived. The last line is JSON.

Three control-plane hosts run kubefort-vip and Debian's keepalived, each with its own address for the API. keepalived,
and the HAProxy behind it, have the settings of kubeadm's HA guide (kubernetes/kubeadm, docs/ha-considerations.md). Both
addresses start each event on the same host, and each has a watch, a kept-alive writer and a new-connection writer.

`recovery_s` is the time from the start of a stall until the slowest client saw a later write, and null if one never
did. `broken_while_alive` sums `broken` over all events except the server that is frozen for good.

Environment:
    BENCH_EVENTS: The groups of events to run (default: holder,etcd,frozen,churn,haproxy).
    BENCH_CHURN_SECONDS: How long the pods churn (default 600). `status` or `doctor` is called every 12 seconds.
"""

import json
import os
import sys
from collections.abc import Iterator
from typing import Any

from tests.bench.failover import install_keepalived
from tests.lab import Host, Lab, LabError, each, say
from tests.lab.artifacts import CURRENT
from tests.support.cluster import checks
from tests.support.cluster.operator import Operator
from tests.support.cluster.overload import API, Clients, Outcome, overload, settle, stall
from tests.support.paths import REPOSITORY

GROUPS = ("holder", "etcd", "frozen", "churn", "haproxy")
EVENTS = os.environ.get("BENCH_EVENTS", ",".join(GROUPS)).split(",")
CHURN_SECONDS = int(os.environ.get("BENCH_CHURN_SECONDS", "600"))
AFTER_S = 12
PAST_THE_DRAIN_S = 40
"""Long enough to see the connections break if they were drained for only 30 s, as after a planned move."""
FOR_GOOD_S = 50
"""keepalived needs more than 30 s. The kubelet would restart the API server after 80 s."""
FROZEN = "the holder's API server is frozen for good"
API_PORT, BALANCER_PORT, PEER_BALANCER_PORT = 6443, 8443, 9443

KEEPALIVED = """\
vrrp_script check_apiserver {{
  script "/usr/bin/curl -sfk --max-time 2 https://localhost:{port}/healthz -o /dev/null"
  interval 3
  weight -2
  fall 10
  rise 2
}}
vrrp_instance VI_1 {{
  state {state}
  interface eth0
  virtual_router_id 199
  priority {priority}
  authentication {{
    auth_type PASS
    auth_pass 42
  }}
  virtual_ipaddress {{
    {address}/32
  }}
  track_script {{
    check_apiserver
  }}
}}
"""
HAPROXY = """\
defaults
    mode tcp
    option redispatch
    retries 1
    timeout queue 20s
    timeout connect 5s
    timeout client 35s
    timeout server 35s
    timeout check 10s
frontend apiserver
    bind *:{port}
    default_backend apiserverbackend
backend apiserverbackend
    option httpchk
    http-check connect ssl
    http-check send meth GET uri /healthz
    http-check expect status 200
    balance roundrobin
{servers}
"""

Row = dict[str, Any]


class Bench:
    """The cluster, and the events."""

    def __init__(self, operator: Operator) -> None:
        self.operator = operator
        self.peer = f"{operator.vip.rpartition('.')[0]}.251"
        self.ports = (API_PORT, API_PORT)

    def build(self) -> None:
        install_keepalived(self.operator)
        self.operator.settings["certSans"] = [self.peer]
        self.operator.build_from_file()
        checks.nodes_ready(self.operator)
        checks.system_pods_ready(self.operator)

    def add_haproxy(self) -> None:
        hosts = self.operator.control_planes
        self.operator.change({"loadBalancer": "haproxy", "components": {"haproxy": {"runMode": "systemd"}}})
        servers = "\n".join(f"    server {host.name} {host.address}:{API_PORT} check verify none" for host in hosts)
        for host in hosts:
            host.write("/root/peer-haproxy.cfg", HAPROXY.format(port=PEER_BALANCER_PORT, servers=servers))
            host.run("systemd-run", "--unit=peer-haproxy", "/usr/sbin/haproxy", "-db", "-f", "/root/peer-haproxy.cfg")
        self.ports = (BALANCER_PORT, PEER_BALANCER_PORT)

    def prepare(self) -> tuple[Host, list[Clients]]:
        """Put keepalived's address on the holder of the virtual IP. Return the holder, and the clients of both."""
        operator, holder = self.operator, settle(self.operator)

        def start(host: Host) -> None:
            state, priority = ("MASTER", 101) if host == holder else ("BACKUP", 100)
            text = KEEPALIVED.format(state=state, priority=priority, address=self.peer, port=self.ports[1])
            host.write("/etc/keepalived/keepalived.conf", text)
            host.run("sh", "-c", "systemctl reset-failed keepalived; systemctl restart keepalived")

        def placed() -> bool:
            return checks.vip_holders(operator, self.peer) == [holder.name]

        if not placed() or f"localhost:{self.ports[1]}" not in holder.read("/etc/keepalived/keepalived.conf"):
            each(start, operator.control_planes)
            operator.retry(f"keepalived's address is on {holder.name}", placed, 60)
        return holder, [Clients(operator, *each) for each in zip((operator.vip, self.peer), self.ports, strict=True)]

    def holder(self) -> Iterator[Row]:
        for process, name in ((API, "API server"), ("etcd", "etcd")):
            for seconds in (2, 5):
                holder, clients = self.prepare()
                after = PAST_THE_DRAIN_S if (process, seconds) == (API, 5) else AFTER_S
                outcomes = stall(clients, [holder], process, seconds, after)
                yield row(f"the holder's {name} stalls for {seconds} s", outcomes)

    def etcd(self, where: str = "") -> Iterator[Row]:
        for seconds in (3, 8):
            outcomes = stall(self.prepare()[1], self.operator.control_planes, "etcd", seconds, AFTER_S)
            yield row(f"all etcd members stall for {seconds} s{where}", outcomes)

    def frozen(self) -> Iterator[Row]:
        holder, clients = self.prepare()
        yield row(FROZEN, stall(clients, [holder], API, FOR_GOOD_S, after=0))

    def churn(self) -> Iterator[Row]:
        calls = max(2, CHURN_SECONDS // 12)
        found = overload(self.operator, self.prepare()[1], CHURN_SECONDS, calls)
        more = {"false_errors": len(found.false_errors), "calls": calls, "load_average": found.load_average}
        yield row(f"{CHURN_SECONDS} s of pod churn under overload", found.outcomes, pods=found.pods, **more)

    def haproxy(self) -> Iterator[Row]:
        self.add_haproxy()
        yield from self.etcd(", behind HAProxy")


def figures(outcome: Outcome) -> Row:
    times = [seconds for seconds in outcome.recovery_s.values() if seconds is not None]
    return {
        "moves": outcome.moves,
        "broken": len(outcome.broken),
        "recovery_s": max(times) if len(times) == len(outcome.recovery_s) else None,
        "new_connections_s": outcome.recovery_s["new connections"],
        "watch_s": outcome.recovery_s["watch"],
    }


def row(event: str, outcomes: list[Outcome], **more: float) -> Row:
    """Print and return the figures of (ours, peer)."""
    ours, peer = outcomes
    for line in ours.broken[:20]:
        say(f"  broken: {line}")
    found = {"event": event, **figures(ours), **more, "peer": figures(peer)}
    say(json.dumps(found))
    return found


def measure(bench: Bench) -> dict[str, Any]:
    rows = [one for group in GROUPS if group in EVENTS for one in getattr(bench, group)()]
    alive = [one for one in rows if one["event"] != FROZEN]
    return {
        "bench": "overload",
        "broken_while_alive": sum(one["broken"] for one in alive),
        "peer_broken_while_alive": sum(one["peer"]["broken"] for one in alive),
        "false_errors": sum(one.get("false_errors", 0) for one in rows),
        "rows": rows,
    }


def main() -> int:
    if unknown := sorted({*EVENTS} - {*GROUPS}):
        raise LabError(f"BENCH_EVENTS has {', '.join(unknown)}, expected some of {', '.join(GROUPS)}")
    with Lab("bench-overload") as lab:
        try:
            bench = Bench(Operator.with_hosts(lab, "trixie", CURRENT, 3, 1))
            bench.build()
            results = measure(bench)
        finally:
            lab.logs(REPOSITORY / "build/logs/bench-overload")
    print(json.dumps(results))
    return 0


if __name__ == "__main__":
    sys.exit(main())
