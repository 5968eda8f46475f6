"""Test `vip.mode: bgp` with kubefort-vip, BIRD and an FRR router in network namespaces."""

import asyncio
import contextlib
import signal
import socket
import subprocess
import sys
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import pytest
from kubefort.model.hosts.spec import NodeSpec
from kubefort.model.network import vip
from kubefort.model.network.bgp import Bgp
from kubefort.model.settings.cluster import Cluster, VirtualIP
from kubefort.system import files
from kubefort.system.supervisor import Supervisor
from kubefort_agent import system
from kubefort_agent.core.reconcile.report import StatusReporter
from kubefort_agent.core.watchers.watcher import Scope
from kubefort_agent.features.bgp.before_shutdown import ShutdownWatcher
from kubefort_agent.vip.anycast import clean
from kubefort_agent.vip.rerouted import TABLE

from tests.support.bgp.fabric import Fabric, Speaker
from tests.support.netns.hosts import wait_for
from tests.support.netns.switch import inside

pytestmark = pytest.mark.alone

ADDRESS, ADDRESS6 = "192.0.2.10", "2001:db8::10"
SERVER = """
import signal, socket, sys, threading
READY = b"HTTP/1.1 200 OK\\r\\nContent-Length: 0\\r\\n\\r\\n"
STOPPING = b"HTTP/1.1 500 \\r\\nContent-Length: 11\\r\\n\\r\\n[-]shutdown"
answers = [READY]
signal.signal(signal.SIGUSR1, lambda *_: answers.append(STOPPING))
def serve(connection):
    with connection:
        while request := connection.recv(999):
            connection.sendall(sys.argv[1].encode() if request == b"?" else answers[-1])
listener = socket.create_server(("", 6443), family=socket.AF_INET6, dualstack_ipv6=True)
while True:
    threading.Thread(target=serve, args=(listener.accept()[0],)).start()
"""


class Site:
    """Hosts behind one router, whose servers answer "?" with the host's number, and a client."""

    def __init__(self, fabric: Fabric, stack: contextlib.ExitStack) -> None:
        self.fabric, self.stack, self.router = fabric, stack, fabric.router(bfd=False)
        self.router.inside("sysctl", "-qw", "net.ipv4.conf.all.send_redirects=0", "net.ipv4.conf.br0.send_redirects=0")
        self.client, self.address, self.hosts = fabric.host(self.router), ADDRESS, list[Speaker]()
        self.client.inside("sysctl", "-qw", "net.ipv6.conf.eth0.accept_redirects=0")

    def start(self, count: int, address: str = ADDRESS, *, second_rack: bool = False) -> list[Speaker]:
        """Start `count` hosts in the client's rack, and with `second_rack` one more behind another router."""
        routers = [self.router] * count
        if second_rack:
            routers.append(self.fabric.router(bfd=False))
            self.fabric.connect(self.router, routers[-1])
        self.address, self.hosts = address, [self.fabric.host(router) for router in routers]
        for host, router in zip(self.hosts, routers, strict=True):
            host.bird(Bgp(65010, (router.peer(ipv6=":" in address),)))
            self.serve(host)
            self.write(host)
            host.run_dir.mkdir()
            host.start()
        self.wait_used(*self.hosts[:count])
        wait_for(lambda: len(self.router.paths(self.prefix)) == len(self.hosts), "the paths of all hosts")
        return self.hosts

    def serve(self, host: Speaker) -> None:
        process = host.process
        host.server, host.process = host.spawn(sys.executable, "-c", SERVER, str(host.number)), process

    def write(self, host: Speaker, **fields: Any) -> None:
        own = {each: each.address6 if ":" in self.address else each.address for each in self.hosts}
        url = "http://127.0.0.1:6443/readyz"
        health = vip.VipHealth(url=url, interval_ms=100, timeout_ms=500, move_after_s=1.5, reset_after_s=3)
        source = own.pop(host)
        fields = {"addresses": (self.address,), "peers": tuple(own.values()), "interfaces": ("eth0",), **fields}
        files.write(host.config, vip.encode(vip.AnycastFile(mode="bgp", source=source, health=health, **fields)), 0o600)

    @property
    def prefix(self) -> str:
        return f"{self.address}/{128 if ':' in self.address else 32}"

    def wait_used(self, *hosts: Speaker) -> None:
        self.router.wait_next_hops(self.prefix, *hosts)

    def has_address(self, host: Speaker) -> bool:
        return f"{self.address}/" in host.inside("ip", "address", "show", "dev", "lo")

    def connect(self, source: Speaker | None = None) -> socket.socket:
        return self.stack.enter_context(self.open(source))

    def open(self, source: Speaker | None = None) -> socket.socket:
        return inside((source or self.client).namespace, lambda: socket.create_connection((self.address, 6443), 10))


def ask(connection: socket.socket) -> int:
    connection.sendall(b"?")
    return int(connection.recv(99))


def send(host: Speaker, number: int) -> None:
    assert host.server is not None
    host.server.send_signal(number)


def wait_preference(host: Speaker, preference: str) -> None:
    wait_for(lambda: host.status()["preference"] == preference, f"preference {preference!r}: {host.logs()}")


@pytest.fixture
def site() -> Iterator[Site]:
    with Fabric() as fabric, contextlib.ExitStack() as stack:
        yield Site(fabric, stack)


@pytest.mark.parametrize("address", [ADDRESS, pytest.param(ADDRESS6, marks=pytest.mark.slow)])
def test_the_announcement_follows_the_server_and_outlasts_the_process(site: Site, address: str) -> None:
    one, two = site.start(2, address)
    assert {ask(site.connect()) for _ in range(40)} == {one.number, two.number}
    own = site.connect(one)
    assert (ask(own), one.status()["holder"], one.status()["warnings"]) == (one.number, True, two.status()["warnings"])

    for number in (signal.SIGKILL, signal.SIGINT):  # a crash, and the unit's signal for a restart
        assert one.process is not None
        one.kill(number)
        one.process.wait(20)
        one.inside(*one.command, "cleanup", "--config", str(one.config), "--services", str(one.services))
        one.start()
        wait_for(lambda: one.status()["health"]["checks"] > 2, "health checks")
        assert (one.status()["preference"], one.status()["transitions"], ask(own)) == ("normal", 0, one.number)

    send(one, signal.SIGKILL)
    site.wait_used(two)
    wait_for(lambda: not site.has_address(one), "the address to leave lo")
    assert ask(site.connect(one)) == two.number
    site.serve(one)
    site.wait_used(one, two)


@pytest.mark.slow
def test_a_slow_server_is_only_less_preferred_so_all_slow_servers_stay_announced(site: Site) -> None:
    one, two = site.start(2)
    send(one, signal.SIGSTOP)
    site.wait_used(two)
    assert (one.status()["preference"], site.has_address(one)) == ("reduced", True)
    send(two, signal.SIGSTOP)
    wait_preference(two, "reduced")
    site.wait_used(one, two)
    send(one, signal.SIGCONT)
    site.wait_used(one)


@pytest.mark.slow
@pytest.mark.parametrize(("address", "near"), [(ADDRESS, 3), (ADDRESS6, 3), (ADDRESS, 1)])
def test_no_request_fails_while_each_host_leaves_and_returns(site: Site, address: str, near: int) -> None:
    hosts, finished = site.start(near, address, second_rack=near == 1), list[bool]()

    def requests() -> set[int]:
        """Keep each connection open for long enough that every change of the routes hits some."""
        answered = set()
        for _ in range(2000):
            with site.open() as connection:
                time.sleep(0.1)
                answered.add(ask(connection))
            if finished:
                break
        return answered

    with ThreadPoolExecutor(8) as pool:
        clients = [pool.submit(requests) for _ in range(8)]
        try:
            for host in hosts:
                site.write(host, leaving=True)
                wait_preference(host, "")
                assert not site.has_address(host)
                send(host, signal.SIGKILL)
                site.serve(host)
                site.write(host)
                site.wait_used(*hosts[:near])
                time.sleep(1)  # for requests to reach it
        finally:
            finished.append(True)
        assert {number for each in clients for number in each.result()} == {host.number for host in hosts}


@pytest.mark.slow
def test_the_connections_of_a_dead_host_are_reset_by_the_others(site: Site) -> None:
    one, two = site.start(2)
    connection = next(each for each in (site.connect() for _ in range(40)) if ask(each) == one.number)
    one.signal_daemon(signal.SIGTERM)
    site.wait_used(two)
    one.drop_outgoing(enabled=True)
    with pytest.raises(ConnectionResetError):
        ask(connection)


@pytest.mark.slow
def test_a_host_that_withdrew_on_request_returns_if_no_other_host_answers(site: Site) -> None:
    one, two = site.start(2)
    site.write(one, leaving=True)
    wait_preference(one, "")
    time.sleep(4)  # longer than it waits for an answer
    assert one.status()["preference"] == ""
    send(two, signal.SIGKILL)
    site.wait_used(one)
    assert (one.status()["preference"], ask(site.connect())) == ("leaving", one.number)


@pytest.mark.slow
def test_the_agents_move_leaves_the_last_host_announced_and_a_stop_removes_everything(site: Site) -> None:
    (one,) = site.start(1)
    site.write(one, peers=("10.99.1.99",))
    wait_for(lambda: TABLE in one.inside("nft", "list", "tables"), "the rules")
    assert one.ask("move")["status"]["preference"] == "leaving"
    assert ask(site.connect()) == one.number
    one.kill(signal.SIGTERM)
    site.wait_used()
    assert (site.has_address(one), one.inside("nft", "list", "tables")) == (False, "")


@pytest.mark.slow
def test_a_reset_removes_what_a_killed_process_has_left(site: Site) -> None:
    one, two = site.start(2)
    one.kill()
    inside(one.namespace, lambda: clean(one.run_dir))
    site.wait_used(two)
    assert (site.has_address(one), one.inside("nft", "list", "tables")) == (False, "")


@pytest.mark.slow
def test_a_server_that_shuts_down_is_withdrawn_before_it_loses_the_address(site: Site) -> None:
    one, two = site.start(2)
    own = site.connect(one)
    send(one, signal.SIGUSR1)
    site.wait_used(two)
    wait_for(lambda: not site.has_address(one), "the address to leave lo")
    with pytest.raises(ConnectionError):
        ask(own)


@pytest.mark.slow
def test_the_host_repairs_the_address_and_its_route_and_answers_no_arp(site: Site) -> None:
    (one,) = site.start(1)
    one.ip(f"address delete {ADDRESS}/32 dev lo", "route flush table 17900")
    wait_for(lambda: site.has_address(one) and one.inside("ip", "route", "show", "table", "17900"), "the repair")
    site.client.ip(f"route add {ADDRESS}/32 dev eth0")
    with pytest.raises(OSError, match="Errno 113"):  # EHOSTUNREACH: no host answered
        site.connect()


@pytest.mark.slow
def test_a_restarted_bird_announces_the_address_again_with_its_preference(site: Site) -> None:
    one, two = site.start(2)
    two.ask("move")
    for host in (two, one):
        host.signal_daemon(signal.SIGKILL)
        wait_for(lambda: len(site.router.paths(site.prefix)) == 1, "the session to end")
        assert ask(site.connect()) != host.number
        host.bird(Bgp(65010, (site.router.peer(),)))
        wait_for(lambda: len(site.router.paths(site.prefix)) == 2, "the session to return")
        site.wait_used(one)


@pytest.mark.slow
def test_a_host_that_has_withdrawn_forwards_the_connections_of_its_pods(site: Site) -> None:
    one, two = site.start(2)
    one.inside("sysctl", "-qw", "net.ipv4.ip_forward=1")
    site.write(one, leaving=True)
    wait_preference(one, "")
    site.client.inside("sysctl", "-qw", "net.ipv4.conf.all.accept_redirects=0", "net.ipv4.conf.eth0.accept_redirects=0")
    site.client.ip(f"route add {ADDRESS} via {one.address}")
    assert ask(site.connect()) == two.number
    assert site.client.address not in one.inside("nft", "list", "set", "ip", TABLE, "seen")


@pytest.mark.slow
async def test_the_shutdown_signal_of_logind_makes_the_host_leave(site: Site, monkeypatch: pytest.MonkeyPatch) -> None:
    """The bus and busctl are real, and dbus-send stands in for logind."""
    one, two = await asyncio.to_thread(site.start, 2)
    path = one.directory / "bus"
    one.spawn("dbus-daemon", "--session", "--nofork", f"--address=unix:path={path}")
    wait_for(path.exists, "dbus-daemon")
    monkeypatch.setenv("DBUS_SYSTEM_BUS_ADDRESS", f"unix:path={path}")

    def preference_after(*options: str, begins: str = "true") -> str:
        member = "org.freedesktop.login1.Manager.PrepareForShutdown"
        subprocess.run(
            ("dbus-send", "--system", *options, "/org/freedesktop/login1", member, f"boolean:{begins}"), check=True
        )
        time.sleep(0.1)
        return str(one.status()["preference"])

    def announce() -> None:
        logind = "--sender=org.freedesktop.login1"
        for _ in range(5):  # a signal from another sender, and one for a cancelled shutdown
            assert preference_after() == preference_after(logind, begins="false") == "normal"
        wait_for(lambda: preference_after(logind) == "leaving", "the signal to arrive")
        site.wait_used(two)

    spec = NodeSpec(1, Cluster("v1.36.2", vip=VirtualIP(ADDRESS, mode="bgp")), one.node(), "node")
    watcher = ShutdownWatcher(Scope(system.Host(), StatusReporter("one"), lambda: spec))
    watcher.run_dir = one.run_dir
    watching = asyncio.create_task(Supervisor().run(watcher))
    try:
        await asyncio.to_thread(announce)
    finally:
        watching.cancel()
        await asyncio.gather(watching, return_exceptions=True)


@pytest.mark.slow
def test_no_packet_loops_between_the_spine_and_the_rack_of_a_leaving_host(site: Site) -> None:
    spine, racks = site.router, [site.fabric.router(bfd=False) for _ in range(2)]
    for rack in racks:
        site.fabric.connect(spine, rack)
        rack.ip(f"route add default via 10.98.{10 + rack.number}.1")
    staying, leaving = site.hosts = [site.fabric.host(rack) for rack in racks]
    uplinks = [f"10.98.{10 + rack.number}.{rack.number}" for rack in racks]
    # The spine offers the rack only its best path, which is the oldest.
    for count, (host, rack) in enumerate(zip((staying, leaving), racks, strict=True), 1):
        host.bird(Bgp(65010, (rack.peer(),)))
        site.serve(host)
        site.write(host)
        host.run_dir.mkdir()
        host.start()
        spine.wait_next_hops(site.prefix, *uplinks[:count])

    def connect_while_it_leaves() -> None:
        for _ in range(5000):
            socket.create_connection((ADDRESS, 6443), 10).close()
            if withdrawn.done():
                return
            time.sleep(0.005)

    with ThreadPoolExecutor(1) as threads:
        for _ in range(3):
            site.write(leaving, leaving=True)
            withdrawn = threads.submit(wait_preference, leaving, "")
            inside(site.client.namespace, connect_while_it_leaves)
            withdrawn.result()
            site.write(leaving)
            spine.wait_next_hops(site.prefix, *uplinks)
