"""Nodes with Service addresses in network namespaces. DNAT rules and one backend stand in for kube-proxy and pods."""

import ipaddress
import json
import os
import socket
import subprocess
import sys
import time
from collections.abc import Iterable, Sequence
from pathlib import Path
from typing import Any

from tests.support.netns.hosts import Host, Lab, sh, wait_for
from tests.support.netns.switch import inside
from tests.support.netns.traffic import serve

PORT = 6443
KEY = {"id": 1, "secret": "5e" * 32}


def pool(count: int, *, ipv6: bool = False) -> list[str]:
    """Return addresses in the lab's network: at most 215 with IPv4."""
    first = ipaddress.ip_address("fd99::1:0" if ipv6 else "10.99.0.40")
    return [str(first + number) for number in range(count)]


def _replace(path: Path, document: object) -> None:
    path.parent.mkdir(exist_ok=True)
    path.with_suffix(".new").write_text(json.dumps(document))
    path.with_suffix(".new").rename(path)


class Node:
    """A host that translates port 6443 of each Service address to the backend, and masquerades like kube-proxy."""

    def __init__(self, host: Host, backend: Host, *, ipv6_nodes: bool = False) -> None:
        self.host = host
        self.address, self._second = (host.address6, host.address) if ipv6_nodes else (host.address, host.address6)
        host.inside("sysctl", "-qw", "net.ipv4.ip_forward=1", "net.ipv6.conf.all.forwarding=1")
        for family, target, match in (
            ("ip", backend.address, "10.99.0.40-10.99.0.254"),
            ("ip6", backend.address6, "fd99::1:0/112"),
        ):
            dnat = f"{family} daddr {match} meta l4proto {{ tcp, udp }} th dport {PORT} dnat to {target}"
            chains = (
                f"chain in {{ type nat hook prerouting priority -100; {dnat}; }}\n"
                "chain out { type nat hook postrouting priority 100; ct status dnat masquerade fully-random; }\n"
            )
            host.inside("nft", f"table {family} proxy {{\n{chains} }}")

    def write(self, entries: Iterable[dict[str, Any]], **settings: Any) -> None:
        auth = {"mode": "enforce", "keys": [KEY], "send_key_id": 1}
        base = {"interface": "eth0", "source": self.address, "second_address": self._second, "vrid": 52, "auth": auth}
        _replace(self.host.services, {**base, "preempt_delay_s": 0.5, "addresses": list(entries), **settings})

    def forwards(self, addresses: Iterable[str]) -> None:
        """Say, as the agent does, for which addresses kube-proxy is ready."""
        _replace(self.host.run_dir / "forwarding.json", {"ready": list(addresses)})

    def start(self) -> None:
        self.host.start("services.sock")

    def status(self) -> dict[str, Any]:
        status: dict[str, Any] = self.host.ask(name="services.sock")["status"]
        return status

    def held(self) -> set[str]:
        return set(self.status()["held"])

    def mac(self) -> str:
        return str(json.loads(sh("ip", "-n", self.host.namespace, "-j", "link", "show", "eth0"))[0]["address"])


def entries(addresses: Iterable[str], *nodes: Node, draining: Sequence[Node] = (), **more: Any) -> list[dict[str, Any]]:
    """Return the configuration of addresses that all have the same candidates."""
    names = {"candidates": [node.address for node in nodes], "draining": [node.address for node in draining]}
    return [{"address": address, "interface": "eth0", **names, **more} for address in addresses]


class Cluster:
    """`count` nodes, a client and a backend. After `start`, the first node holds all addresses."""

    def __init__(self, lab: Lab, count: int, addresses: list[str], *, ipv6_nodes: bool = False) -> None:
        hosts = [lab.host() for _ in range(count)]
        self.client, self.backend, self.addresses = lab.host(), lab.host(), addresses
        self.nodes = [Node(host, self.backend, ipv6_nodes=ipv6_nodes) for host in hosts]
        serve(self.backend)
        self.configure(*self.nodes)
        for node in self.nodes:
            node.forwards(addresses)

    def configure(self, *candidates: Node, **more: Any) -> None:
        for node in self.nodes:
            node.write(entries(self.addresses, *candidates, **more))

    def start(self) -> Cluster:
        for node in self.nodes:
            node.start()
        self.wait_holder(self.nodes[0])
        return self

    def wait_holder(self, holder: Node, *, absent: Sequence[Node] = ()) -> None:
        """Wait until `holder` alone holds all addresses and hears its peers. `absent` nodes are not asked."""
        nodes = [node for node in self.nodes if node not in absent]
        wanted = [set(self.addresses) if node is holder else set() for node in nodes]

        def settled() -> bool:
            silent = set(holder.status()["silent_peers"]) - {node.address for node in absent}
            return [node.held() for node in nodes] == wanted and not silent

        try:
            wait_for(settled, f"{holder.address} holds the addresses")
        except AssertionError as error:
            found = "\n".join(f"--- {node.address} {node.status()}\n{node.host.logs()[-2000:]}" for node in nodes)
            raise AssertionError(f"{error}\n{found}") from None

    def connect(self, address: str, port: int = PORT, seconds: float = 5.0) -> socket.socket:
        return inside(self.client.namespace, lambda: socket.create_connection((address, port), seconds))

    def answers(self, address: str, seconds: float = 5.0) -> bool:
        try:
            with self.connect(address, seconds=seconds) as connection:
                connection.sendall(b"?\n")
                return bool(connection.recv(9))
        except OSError:
            return False


def measure(lab: Lab, count: int, rounds: int = 3, idle_s: float = 10.0, *, api: bool = False) -> dict[str, Any]:
    """Measure three nodes that share `count` addresses (at most 200), all held by one node, which then loses power.

    Memory and CPU are those of the busiest process. A fail-over ends when the last address in the list answers.
    With `api`, the same processes also run a virtual IP for the API, without its health check.
    """
    cluster = Cluster(lab, 3, pool(count))
    for node in cluster.nodes if api else ():
        peers = [other.address for other in cluster.nodes if other is not node]
        auth = {"mode": "enforce", "keys": [{"id": 1, "secret": "a1" * 32}], "send_key_id": 1}
        node.host.write(addresses=["10.99.0.30/32"], peers=peers, auth=auth)
    cluster.start()
    holder, last = cluster.nodes[0], cluster.addresses[-1]
    time.sleep(4)  # The announcements are repeated for 3 s.
    pids = [node.host.process.pid for node in cluster.nodes if node.host.process]
    before = [_cpu_seconds(pid) for pid in pids]
    time.sleep(idle_s)
    cpu = max(_cpu_seconds(pid) - start for pid, start in zip(pids, before, strict=True)) / idle_s
    outages = []
    for number in range(rounds):
        assert cluster.answers(last)
        time.sleep(0.1 * number / rounds)
        unplug = f"link set {holder.host.port} nomaster\n"
        with subprocess.Popen(["ip", "-n", lab.switch, "-batch", "-"], stdin=subprocess.PIPE, text=True) as switch:
            time.sleep(0.1)
            began = time.monotonic()
            switch.communicate(unplug)
        while not cluster.answers(last, 0.02):
            assert time.monotonic() < began + 20, "no fail-over"
        outages.append(round(time.monotonic() - began, 3))
        sh("ip", "-n", lab.switch, "link", "set", holder.host.port, "master", "br0")
        cluster.wait_holder(holder)
        time.sleep(0.5)
    pages = max(int(Path(f"/proc/{pid}/statm").read_text().split()[1]) for pid in pids)
    return {
        "addresses": count,
        "api": api,
        "rss_mb": round(pages * os.sysconf("SC_PAGE_SIZE") / 1e6, 1),
        "cpu_percent": round(100 * cpu, 2),
        "failover_s": sorted(outages)[len(outages) // 2],
        "failovers_s": outages,
        "python": sys.version.split()[0],
    }


def _cpu_seconds(pid: int) -> float:
    return sum(int(path.read_text().split()[0]) for path in Path(f"/proc/{pid}/task").glob("*/schedstat")) / 1e9
