"""make bench-failover: what clients notice of a power cut, compared with keepalived. The last line is JSON.

Three control-plane hosts run kubefort-vip and Debian's keepalived at the same interval, each with its own
address for the API. A worker runs the pod behind the Services. Each round cuts the power of the host that holds the
virtual IP, keepalived's address and Service addresses, so both sides see the same event. The clock starts just before
the link goes down. The etcd leader is wherever the last election left it.

A second series has 200 Services. It times the first, the middle and the last address of the host, and takes the
slowest; all 200 must answer afterwards. keepalived has one address throughout.

Environment:
    BENCH_ROUNDS: Power cuts in each series (default 10). The median is reported.
"""

import contextlib
import fcntl
import json
import os
import socket
import statistics
import struct
import sys
import tempfile
import time
from collections.abc import Iterable
from concurrent.futures import ThreadPoolExecutor
from dataclasses import asdict, dataclass
from pathlib import Path
from typing import Any

from tests.bench.failover_clients import CONFIG_MAP, Sightings, Watcher, Writer, first_connections
from tests.lab import Host, Lab, LabError, bundle, debian, each, say, until
from tests.lab.artifacts import CURRENT
from tests.support.cluster import checks, services
from tests.support.cluster.load import admin_tls_context
from tests.support.cluster.operator import ADMIN, Operator
from tests.support.paths import REPOSITORY

ROUNDS = max(1, int(os.environ.get("BENCH_ROUNDS", "10")))
MANY = 200
LIMIT_S = 60.0
"""How long a client is observed. One that has not recovered by then counts with this time."""
COST_SECONDS = min(30, 10 * ROUNDS)
NODE_PORT = 30080
SIOCSIFFLAGS = 0x8914

KEEPALIVED = """\
global_defs {{
  vrrp_version 3
  vrrp_priority -20
}}
vrrp_instance api {{
  state BACKUP
  nopreempt
  interface eth0
  virtual_router_id 199
  priority {priority}
  advert_int {interval_s}
  virtual_ipaddress {{
    {address}/32
  }}
}}
"""


@dataclass
class Round:
    """The seconds from one power cut until each client recovered. `write` is the first write that succeeded."""

    victim: str
    etcd_leader_on_victim: bool
    addresses_on_victim: int
    service: float = LIMIT_S
    peer_address: float = LIMIT_S
    write: float | None = None
    watch: float | None = None
    peer_watch: float | None = None


class Bench:
    """The cluster, and the steps of a round."""

    def __init__(self, lab: Lab, directory: Path) -> None:
        self.operator = Operator.with_hosts(lab, "trixie", CURRENT, 3, 1)
        self.peer = f"{self.operator.vip.rpartition('.')[0]}.251"
        self.addresses: list[str] = []
        self.interval_s = 0.0
        self._kubeconfig = directory / "admin.conf"
        binary = bundle.ensure(CURRENT) / "bin/kubectl"
        self._kubectl = (str(binary), f"--kubeconfig={self._kubeconfig}", f"--cache-dir={directory}")

    def build(self) -> None:
        operator, worker = self.operator, self.operator.workers[0]
        install_keepalived(operator)
        operator.settings["certSans"] = [self.peer]
        services.configure(operator, MANY)
        operator.build_from_file()
        self._kubeconfig.write_text(operator.first.read(ADMIN))
        status = json.loads(operator.first.run("kfctl", "vip", "status", "--output=json"))
        self.interval_s = status["hosts"][0]["status"]["interval_ms"] / 1000
        # Without an eligible worker, the control-plane hosts hold the Service addresses.
        operator.kubectl("label", "node", worker.name, f"{services.EXCLUDED}=")
        operator.kubectl("create", "configmap", CONFIG_MAP, "--from-literal=sent=0")
        ports = [{"port": services.HTTP_PORT, "targetPort": 8080, "nodePort": NODE_PORT}]
        node_port = services.service("node-port", type="NodePort", ports=ports)
        services.apply(operator, services.deployment(node=worker.name), node_port)
        each(lambda host: host.run("sync"), operator.hosts)

    def grow(self, count: int) -> None:
        """Add Services until there are `count`, and wait for their addresses."""
        names = [f"site-{number}" for number in range(len(self.addresses), count)]
        services.apply(self.operator, *(services.service(name, allocateLoadBalancerNodePorts=False) for name in names))
        self.operator.retry(f"{count} addresses", lambda: len(services.assigned(self.operator)) == count, 180)
        self.addresses = sorted(services.assigned(self.operator).values(), key=socket.inet_aton)

    def holders(self) -> dict[str, str]:
        """Wait until every Service address serves the page, and return the host of each."""
        for address in self.addresses:
            services.wait_for_page(self.operator, address)
        return services.holders(self.operator, self.addresses)

    def recover(self) -> None:
        """Wait until every control-plane host could take over: its API server, etcd and kube-proxy work."""
        for host in self.operator.control_planes:
            services.wait_for_page(self.operator, host.address, 180, NODE_PORT)
        checks.api_servers_ready(self.operator, 180)
        checks.etcd_healthy(self.operator)

    def _place_keepalived(self, victim: Host, others: list[Host]) -> None:
        def start(host: Host) -> None:
            priority = {victim: 254, others[0]: 253, others[1]: 200}[host]
            text = KEEPALIVED.format(priority=priority, interval_s=self.interval_s, address=self.peer)
            host.write("/etc/keepalived/keepalived.conf", text)
            host.run("sh", "-c", "systemctl reset-failed keepalived; systemctl start keepalived")

        each(lambda host: host.run("systemctl", "stop", "keepalived"), [victim, *others])
        start(victim)
        until("keepalived takes its address", lambda: f" {self.peer}/" in victim.run("ip", "-o", "address"), 30)
        each(start, others)

    def _held_by(self, victim: Host) -> list[str]:
        """Return the Service addresses of the victim. If it has none, add a Service, which goes to the idlest node."""
        for _ in range(10):
            if held := [address for address, name in self.holders().items() if name == victim.name]:
                return held
            if len(self.addresses) < MANY:
                self.grow(len(self.addresses) + 1)
            else:
                time.sleep(2)
        raise LabError(f"{victim.name} holds no Service address: {self.holders()}")

    def round(self, *, watch: bool) -> Round:
        """Cut the power of the host that holds the virtual IP, and restore it. Repeat if an address moved before."""
        for _ in range(3):
            self.recover()
            victim = self.operator.lab.host(checks.one_holder(self.operator))
            others = [host for host in self.operator.control_planes if host != victim]
            self._place_keepalived(victim, others)
            if (result := self._measure(victim, others[0], watch)) is not None:
                say(json.dumps(asdict(result)))
                return result
        raise LabError("the addresses did not stay on one host until its power cut")

    def _measure(self, victim: Host, survivor: Host, watch: bool) -> Round | None:
        operator, cable = self.operator, victim.cable()
        with contextlib.ExitStack() as stack:
            clients: dict[str, Sightings] = {}
            if watch:
                context = admin_tls_context(self._kubeconfig.read_text())
                clients["write"] = stack.enter_context(Writer(survivor.address, context))
                clients["watch"] = stack.enter_context(Watcher(self._kubectl, operator.vip))
                clients["peer_watch"] = stack.enter_context(Watcher(self._kubectl, self.peer))
                stack.callback(_print_logs, clients)
            until("every client sees 20 writes", lambda: all(len(c.seen) >= 20 for c in clients.values()), 60)
            time.sleep(0 if watch else 2)
            held = self._held_by(victim)
            timed = {held[0], held[len(held) // 2], held[-1]}
            leader = "\netcd_server_is_leader 1" in victim.run("curl", "-s", "http://127.0.0.1:2381/metrics")
            first_connections([(operator.vip, 6443), (self.peer, 6443)], 5)
            found = services.holders(operator, [operator.vip, self.peer, *timed])
            if {*found.values()} != {victim.name}:
                say(f"not all addresses are on {victim.name}: {found}")
                return None
            result = Round(victim.name, leader, len(held))
            time.sleep(0.5)  # let the commands above end

            with ThreadPoolExecutor(1) as thread:
                cut = time.monotonic()
                _link_down(cable)
                dead = time.monotonic()
                victim.disk.cut()
                killed = thread.submit(victim.kill)
                say(f"cut the power of {victim.name} at {cut:.2f}")
                targets = [(self.peer, 6443), *((address, services.HTTP_PORT) for address in timed)]
                connected = first_connections(targets, LIMIT_S)
                killed.result()
            result.service = round(max(connected.get(address, cut + LIMIT_S) for address in timed) - cut, 3)
            result.peer_address = round(connected.get(self.peer, cut + LIMIT_S) - cut, 3)

            def recovery(name: str) -> float:
                while (at := clients[name].first(dead)) is None and time.monotonic() < cut + LIMIT_S:
                    time.sleep(0.1)
                return LIMIT_S if at is None else round(at - cut, 3)

            if watch:
                result.write, result.watch = recovery("write"), recovery("watch")
            for address in self.addresses:  # every address must answer while the host is off
                services.wait_for_page(operator, address, 5)
            # The host returns as a backup without keepalived, so it sends the peer's client nothing.
            victim.wait_off()
            victim.disk.detach()
            victim.start()
            if watch:
                result.peer_watch = recovery("peer_watch")
        victim.wait_boot()
        if min(result.service, result.peer_address) < self.interval_s:
            say(f"too fast for a failover, so an address had just moved: {result}")
            return None
        return result

    def cost(self) -> dict[str, float]:
        """Return the highest memory and CPU use of kubefort-vip on a control-plane host."""
        self.recover()
        before = each(_used, self.operator.control_planes)
        time.sleep(COST_SECONDS)
        after = each(_used, self.operator.control_planes)
        shares = [100 * (end[1] - begin[1]) / (end[2] - begin[2]) for begin, end in zip(before, after, strict=True)]
        say(f"kubefort-vip by host: {[round(each[0], 1) for each in after]} MB, {[round(s, 2) for s in shares]} %")
        return {"megabytes": round(max(each[0] for each in after), 1), "percent_of_core": round(max(shares), 2)}


def install_keepalived(operator: Operator) -> None:
    """Install Debian's keepalived on the control-plane hosts, without starting it at boot."""
    packages = debian.with_dependencies("trixie", ("keepalived",), operator.first.read("/var/lib/dpkg/status"))

    def install(host: Host) -> None:
        host.put(packages, "/root/keepalived")
        host.run("sh", "-ec", "dpkg --install /root/keepalived/*.deb; systemctl disable keepalived", timeout=180)

    each(install, operator.control_planes)


def _link_down(interface: str) -> None:
    """Do what `ip link set down` does, without the time that it takes to start a process."""
    with socket.socket() as handle:
        fcntl.ioctl(handle, SIOCSIFFLAGS, struct.pack("16sH22x", interface.encode(), 0x1002))  # BROADCAST, MULTICAST


def _used(host: Host) -> tuple[float, float, float]:
    """Return the resident MB and the CPU seconds of kubefort-vip and its children, and the time."""
    script = "m=$(systemctl show -P MainPID kubefort-vip); for p in $m $(pgrep -P $m); do cat /proc/$p/stat; done"
    stats = [line.rpartition(") ")[2].split() for line in host.run("sh", "-c", script).splitlines()]
    ticks = sum(int(value) for fields in stats for value in fields[11:15])
    resident = sum(int(fields[21]) for fields in stats) * os.sysconf("SC_PAGE_SIZE")
    return resident / 2**20, ticks / os.sysconf("SC_CLK_TCK"), time.monotonic()


def _print_logs(clients: dict[str, Sightings]) -> None:
    for name, client in clients.items():
        for at, text in client.log[:8] if isinstance(client, Watcher) else ():
            say(f"  {name} at {at:.2f}: {text}")


def row(event: str, pairs: Iterable[tuple[float | None, float | None]]) -> dict[str, Any]:
    """Print and return the medians of (ours, peer) samples."""
    ours, peer = ([value for value in side if value is not None] for side in zip(*pairs, strict=True))
    median, other = round(statistics.median(ours), 3), round(statistics.median(peer), 3)
    ranges = {"ours_range": [min(ours), max(ours)], "peer_range": [min(peer), max(peer)]}
    print(f"{event:<64} {median:>7.3f} {other:>7.3f} {median / other:>6.3f}  {len(ours)} rounds, {ranges}", flush=True)
    ratio = round(median / other, 3)
    return {"event": event, "unit": "s", "ours": median, "peer": other, "ratio": ratio, "rounds": len(ours), **ranges}


def measure(bench: Bench) -> dict[str, Any]:
    bench.build()
    bench.grow(3)
    few = [bench.round(watch=True) for _ in range(ROUNDS)]
    rows = [
        row("power cut until kubectl get --watch sees the next write", ((r.watch, r.peer_watch) for r in few)),
        row("power cut until a Service address answers", ((r.service, r.peer_address) for r in few)),
    ]
    by_leader = [
        row(f"the watch, etcd leader on {where}", chosen)
        for where, leader in (("the same host", True), ("another host", False))
        if (chosen := [(r.watch, r.peer_watch) for r in few if r.etcd_leader_on_victim == leader])
    ]
    bench.recover()
    bench.grow(MANY)
    bench.holders()
    time.sleep(5)  # the cost of holding the addresses, not of receiving them
    cost = bench.cost()
    many = [bench.round(watch=False) for _ in range(ROUNDS)]
    event = f"power cut until a Service address answers, {MANY} addresses"
    rows.append(row(event, ((r.service, r.peer_address) for r in many)))
    headline = {key: rows[0][key] for key in ("ours", "peer", "ratio", "unit")}
    details = {"by_etcd_leader": by_leader, "cost": {"addresses": MANY, **cost}, "interval_s": bench.interval_s}
    return {"bench": "failover", **headline, "rows": rows, **details}


def main() -> int:
    with Lab("bench-failover") as lab, tempfile.TemporaryDirectory() as directory:
        try:
            results = measure(Bench(lab, Path(directory)))
        except Exception:
            lab.logs(REPOSITORY / "build/logs/bench-failover")
            raise
    print(json.dumps(results))
    return 0


if __name__ == "__main__":
    sys.exit(main())
