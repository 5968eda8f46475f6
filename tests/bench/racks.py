"""make bench-racks: measure 3 control planes and 2 workers in three racks, with BGP and BFD, from a client outside.

BFD has its default timers. The Service has `externalTrafficPolicy: Local` and a pod on every node.

Sections:
    vxlan: iperf3 between pods in two racks, through Kubefort's tunnel and through a VXLAN device made with `ip`.
        The result is the ratio of the medians of 15 alternating runs.
    upgrade: Failed requests on new connections to the API's address and the Service's, during a minor upgrade. The
        result is their sum.
    hashing: The share of 300 open connections that break when one of five hosts, the only one in its rack, stops
        and starts announcing the Service. FRR does not use resilient next-hop groups for BGP routes, so the lab
        copies FRR's routes into such groups.
    api, service, rack: The time from a power failure until no new connection fails, with a request every 20 ms. The
        power fails for the etcd leader's host, for a worker, or for a rack with its router and without the etcd
        leader. The API request is `/version`, which does not need etcd. The result is the slowest of `BENCH_ROUNDS`
        rounds (default 3).

Environment:
    BENCH_SECTIONS: Some of vxlan, upgrade, hashing, api, service and rack, separated by commas (default: all).
    BENCH_ROUNDS: Power cuts in each of the last three sections (default 3).
"""

import contextlib
import http.client
import json
import os
import socket
import ssl
import statistics
import sys
import threading
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

from kubefort.model.network import tunnel
from kubefort_agent.vip.rerouted import GRACE_S

from tests.lab import Host, Lab, LabError, bundle, network, say
from tests.lab.racks import Router
from tests.support.cluster import blackout, checks, racks, services
from tests.support.cluster.load import Load
from tests.support.cluster.operator import Operator
from tests.support.cluster.upgrade_versions import NEW, OLD

ROUNDS = int(os.environ.get("BENCH_ROUNDS") or 3)
PERIOD_S = 0.02
TIMEOUT_S = 0.9
"""Less than the second after which TCP sends a lost SYN again."""
WATCHED_S = 8.0
CONNECTIONS = 300
IPERF_PAIRS, IPERF_S = 15, 2


def vxlan(operator: Operator, _address: str) -> dict[str, Any]:
    """Compare iperf3 between two pods through Kubefort's tunnel, and through one made with `ip`, in turns."""
    pods, (near, far) = checks.echo_pods(operator), operator.workers
    client = (*racks.in_pod(near), "iperf3", "--json", f"--time={IPERF_S}", f"--client={pods[far.name][1]}")

    @contextlib.contextmanager
    def by_hand() -> Iterator[None]:
        for number, (host, peer) in enumerate(((near, far), (far, near))):
            lines = (
                f"link add manual up type vxlan id 1 dstport 4789 dev eth0 local {host.address} remote {peer.address}",
                f"address add 192.0.2.{number}/31 dev manual",
                f"route add {pods[peer.name][1]} via 192.0.2.{1 - number}",
            )
            host.run("ip", "-batch", "-", stdin="\n".join([*lines, ""]).encode())
        yield
        for host in (near, far):
            host.run("ip", "link", "delete", "manual")

    def gbit_s(device: str) -> float:
        counter = f"/sys/class/net/{device}/statistics/tx_bytes"
        before = int(near.read(counter))
        received = json.loads(near.run(*client))["end"]["sum_received"]
        assert int(near.read(counter)) - before >= received["bytes"], f"the traffic did not pass {device}"
        return float(round(received["bits_per_second"] / 1e9, 2))

    far.run(*racks.in_pod(far), "iperf3", "--server", "--daemon", "--pidfile=/run/iperf3.pid")
    ours, manual = [], []
    for _ in range(IPERF_PAIRS):
        ours.append(gbit_s(tunnel.DEVICE))
        with by_hand():
            manual.append(gbit_s("manual"))
    far.run("pkill", "--pidfile=/run/iperf3.pid")
    ratio = statistics.median(ours) / statistics.median(manual)
    return {"vxlan_ratio": round(ratio, 3), "vxlan_gbit_s": ours, "manual_gbit_s": manual}


def upgrade(operator: Operator, address: str) -> dict[str, Any]:
    """Upgrade by one minor version, with requests on new connections to the API's and the Service's address."""
    operator.add_bundle(bundle.ensure(NEW))
    with Load(operator) as load, services.Visitors(address) as visitors:
        operator.kfctl("upgrade", "apply", NEW, "--yes", timeout=900)
        load.settle()
    say(f"API: {load.summary()}\n{load.reasons()}\nService: {visitors.summary()}")
    assert checks.kubelets(operator) == {NEW}
    return {
        "upgrade_failed_requests": len(load.failed) + len(visitors.failed),
        "upgrade_failures": {"api": len(load.failed), "service": len(visitors.failed)},
        "upgrade_requests": {"api": load.done + len(load.failed), "service": len(visitors.durations)},
    }


def hashing(operator: Operator, address: str) -> dict[str, Any]:
    """Count the open connections that break when cp3, the only host of its rack, stops and starts announcing."""
    routers, changing = operator.lab.racks.all, operator.control_planes[2]
    others = [host for host in operator.hosts if host != changing]

    def announce_from(hosts: list[Host], resilient: bool) -> None:
        for host in operator.control_planes:
            label = f"{services.EXCLUDED}{'-' if host in hosts else '='}"
            operator.kubectl("label", "--overwrite", "node", host.name, label)
        racks.wait_for_announcers(operator, address, hosts)
        for router in routers:
            if not resilient:
                router.hash_plainly()
            elif router.next_hops(address):
                router.hash_resiliently(address)

    def works(connection: socket.socket) -> bool:
        with contextlib.suppress(OSError):
            return services.echoes(connection)
        return False

    def served() -> int:
        return int(changing.run("pgrep", "--count", "-x", "cat", check=False))

    def broken(hosts: list[Host], resilient: bool) -> dict[str, float]:
        with contextlib.ExitStack() as stack, ThreadPoolExecutor(50) as threads:
            opened, before = [], served()
            for _ in range(CONNECTIONS):
                opened.append(stack.enter_context(socket.create_connection((address, services.ECHO_PORT), 3)))
                assert works(opened[-1])
            through = served() - before
            announce_from(hosts, resilient)
            list(threads.map(works, opened))
            time.sleep(GRACE_S + 0.5)  # until then, nodes pass on the packets of young connections
            lost = CONNECTIONS - sum(threads.map(works, opened))
        return {"broken": round(lost / CONNECTIONS, 3), "through_that_host": round(through / CONNECTIONS, 3)}

    found = {}
    for name, resilient in (("plain", False), ("resilient", True)):
        announce_from(operator.hosts, resilient)
        found[name] = {"leaves": broken(others, resilient), "joins": broken(operator.hosts, resilient)}
    announce_from(operator.workers, False)
    return {"open_connections": found}


class Attempts:
    """Starts a request every PERIOD_S while the context is active, and records (start, success) in `results`."""

    def __init__(self, request: Callable[[], object]) -> None:
        self.results: list[tuple[float, bool]] = []
        self._request, self._stop = request, threading.Event()
        self._thread = threading.Thread(target=self._repeat, daemon=True)

    def __enter__(self) -> Attempts:
        self._thread.start()
        return self

    def __exit__(self, *_: object) -> None:
        self._stop.set()
        self._thread.join()

    def recovered(self, since: float) -> float:
        """Return the seconds from `since` until the first attempt after which none failed."""
        failed = max((start for start, success in self.results if not success), default=since)
        return round(min((start for start, _ in self.results if start > failed), default=float("inf")) - since, 3)

    def _repeat(self) -> None:
        with ThreadPoolExecutor(2 * int(TIMEOUT_S / PERIOD_S)) as threads:
            while not self._stop.wait(PERIOD_S):
                threads.submit(self._attempt)

    def _attempt(self) -> None:
        start = time.monotonic()
        try:
            self._request()
        except OSError, http.client.HTTPException, LabError:
            self.results.append((start, False))
        else:
            self.results.append((start, True))


def failover(
    operator: Operator, address: str, name: str, leader: Host, hosts: list[Host], routers: list[Router]
) -> dict[str, Any]:
    """Cut the power of hosts and routers while `leader` leads etcd, and time the addresses that they announce."""
    context = ssl._create_unverified_context()

    def api() -> None:
        connection = http.client.HTTPSConnection(operator.vip, 6443, timeout=TIMEOUT_S, context=context)
        with contextlib.closing(connection):
            connection.request("GET", "/version")
            if connection.getresponse().status != 200:
                raise http.client.HTTPException

    def page() -> None:
        services.fetch(address, timeout=TIMEOUT_S)

    times = []
    for _ in range(ROUNDS):
        checks.lead_etcd(operator, leader)
        cables = [host.cable() for host in hosts]
        with contextlib.ExitStack() as stack:
            clients = [stack.enter_context(Attempts(page if host in operator.workers else api)) for host in hosts]
            time.sleep(1)
            cut = time.monotonic()
            for router in routers:
                router.disconnect()
            for cable in cables:  # Lab.cut_power would first ask Docker, and that time would count
                network.set_cable(cable, plugged=False)
            operator.lab.cut_power(*hosts, routers=routers)
            time.sleep(max(0.0, cut + WATCHED_S - time.monotonic()))
        times.append(max(client.recovered(cut) for client in clients))
        say(f"{name}: {times[-1]} s")
        operator.lab.restore_power(*hosts, wait=True)
        blackout.heartbeats(operator)
        settle(operator, address)
    return {f"{name}_failover_s": max(times), f"{name}_failovers_s": times}


def api(operator: Operator, address: str) -> dict[str, Any]:
    host = operator.control_planes[1]
    return failover(operator, address, "api", host, [host], [])


def service(operator: Operator, address: str) -> dict[str, Any]:
    return failover(operator, address, "service", operator.first, operator.workers[1:], [])


def rack(operator: Operator, address: str) -> dict[str, Any]:
    hosts = [host for host in operator.hosts if host.rack == 2]
    return failover(operator, address, "rack", operator.first, hosts, [operator.lab.racks.routers[2]])


def settle(operator: Operator, address: str) -> None:
    """Wait until the cluster is healthy, and all hosts that should announce an address do."""
    checks.nodes_ready(operator)
    checks.etcd_healthy(operator)
    checks.system_pods_ready(operator)
    racks.wait_for_announcers(operator, operator.vip, operator.control_planes)
    racks.wait_for_announcers(operator, address, operator.workers)
    operator.retry("30 pages in a row", lambda: [services.fetch(address) for _ in range(30)], 120)


SECTIONS = {section.__name__: section for section in (vxlan, upgrade, hashing, api, service, rack)}


def main() -> int:
    chosen = (os.environ.get("BENCH_SECTIONS") or ",".join(SECTIONS)).split(",")
    if unknown := set(chosen) - set(SECTIONS):
        sys.exit(f"BENCH_SECTIONS has {', '.join(sorted(unknown))}; expected some of {', '.join(SECTIONS)}")
    line: dict[str, Any] = {"bench": "racks"}
    loads = {}
    with Lab("bench-racks") as lab:
        try:
            operator = racks.build_with_bgp(lab, OLD if "upgrade" in chosen else NEW)
            checks.deploy_echo(operator)
            address = racks.publish_local(operator)
            for name in chosen:
                settle(operator, address)
                with operator.steps.step(name):
                    line |= SECTIONS[name](operator, address)
                loads[name] = round(os.getloadavg()[0], 1)
                say(json.dumps(line))
        except Exception:
            lab.logs(Path("build/logs") / lab.name)
            raise
    print(operator.steps.table(), file=sys.stderr)
    print(json.dumps({**line, "load_average": loads}))
    return 0


if __name__ == "__main__":
    sys.exit(main())
