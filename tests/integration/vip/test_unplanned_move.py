"""Test that clients which only wait for data, like a watch, are reset after an unplanned move."""

import contextlib
import http.server
import resource
import select
import signal
import socket
import threading
import time
from collections.abc import Iterator
from typing import Any

import pytest

from tests.support.netns.hosts import VIP, VIP6, Host, Lab, sh, wait_for
from tests.support.netns.switch import inside

pytestmark = pytest.mark.alone
slow = pytest.mark.slow

AUTH = {"mode": "enforce", "keys": [{"id": 1, "secret": "5a" * 32}], "send_key_id": 1}
# Backups follow the holder's interval. This one keeps them apart even without real-time scheduling.
LONG_INTERVAL_MS = 500
# What ufw, firewalld and kube-proxy do.
DROP_INVALID = """table inet strict {
  chain input { type filter hook input priority 0; ct state invalid drop; }
  chain forward { type filter hook forward priority 0; ct state invalid drop; }
  chain nat { type nat hook postrouting priority 100; ip saddr 10.244.0.0/16 masquerade; }
}"""


class Group:
    """Three routers that each listen on port 6443, and a client host. Host 1 holds the address."""

    def __init__(self, lab: Lab, stack: contextlib.ExitStack) -> None:
        self.lab, self.stack, self.vip = lab, stack, VIP
        self.one, self.two, self.three, self.client = (lab.host() for _ in range(4))
        self.routers = (self.one, self.two, self.three)
        self._listeners = {host: stack.enter_context(inside(host.namespace, self._listen)) for host in self.routers}
        for host in lab.hosts:
            host.inside("nft", DROP_INVALID)
            host.inside("sysctl", "-qw", "net.ipv4.conf.all.rp_filter=1", "net.ipv4.ip_forward=1")

    @staticmethod
    def _listen() -> socket.socket:
        return socket.create_server(("::", 6443), family=socket.AF_INET6, dualstack_ipv6=True, backlog=4096)

    def start(self, ipv6: bool = False, **of_the_holder: Any) -> None:
        self.vip = VIP6 if ipv6 else VIP
        for host in self.routers:
            family = {"addresses": [f"{VIP6}/128"], "source": host.address6} if ipv6 else {}
            host.vip(auth=AUTH, **family, **(of_the_holder if host is self.one else {}))
            self.lab.wait_holder(1, address=self.vip)
        wait_for(lambda: self.one.status()["connections"]["subscribers"] == 2, "both backups subscribe")

    def pod(self, node: Host) -> Host:
        """Return a namespace whose connections `node` masquerades."""
        pod, net = self.lab.host(), f"10.244.{node.number}"
        sh("ip", "-n", pod.namespace, "link", "delete", "eth0")
        node.inside("ip", "link", "add", "pod", "type", "veth", "peer", "name", "eth0", "netns", pod.namespace)
        for host, name, number in ((node, "pod", 1), (pod, "eth0", 2)):
            sh("ip", "-n", host.namespace, "address", "add", f"{net}.{number}/24", "dev", name)
            sh("ip", "-n", host.namespace, "link", "set", name, "up")
        sh("ip", "-n", pod.namespace, "route", "add", "default", "via", f"{net}.1")
        return pod

    def connect(self, client: Host, holder: Host | None = None, count: int = 1) -> list[socket.socket]:
        def make() -> Iterator[socket.socket]:
            for _ in range(count):
                connection = self.stack.enter_context(socket.create_connection((self.vip, 6443), 10))
                self.stack.enter_context(self._listeners[holder or self.one].accept()[0]).sendall(b"!")
                assert connection.recv(1) == b"!"
                yield connection

        return inside(client.namespace, lambda: list(make()))

    def wait_known(self, count: int, *backups: Host) -> None:
        wait_for(lambda: all(each.status()["connections"]["known"] >= count for each in backups), "the backups know")

    def wait_move(self) -> None:
        """Wait for either backup. Without real-time scheduling, host 2 can wake up late."""
        wait_for(lambda: self.two.status()["holder"] or self.three.status()["holder"], "a backup takes over")


@pytest.fixture
def group(lab: Lab) -> Iterator[Group]:
    with contextlib.ExitStack() as stack:
        yield Group(lab, stack)


def still_open(connections: list[socket.socket], seconds: float) -> list[int]:
    """Wait up to `seconds` for the connections to be reset, and return the positions of those that were not."""
    left = {each.fileno(): at for at, each in enumerate(connections)}
    end = time.monotonic() + seconds
    with select.epoll() as poll:
        for number in left:
            poll.register(number, select.EPOLLERR | select.EPOLLONESHOT)
        while left and (events := poll.poll(max(0.0, end - time.monotonic()), len(left))):
            for number, _ in events:
                del left[number]
    return list(left.values())


@pytest.mark.parametrize(
    "fault", ["cable", *(pytest.param(name, marks=slow) for name in ("cable-ipv6", "SIGKILL", "SIGSTOP"))]
)
def test_every_client_is_reset_within_a_second(group: Group, fault: str) -> None:
    ipv6 = fault.endswith("ipv6")
    clients = [group.client, group.two, group.three]
    clients += [] if ipv6 else [group.pod(group.client), group.pod(group.two)]
    group.start(ipv6)
    idle = [each for client in clients for each in group.connect(client)]
    group.wait_known(len(idle), group.two, group.three)
    if fault.startswith("cable"):
        group.one.cable(plugged=False)
    else:
        group.one.kill(signal.Signals[fault])
    group.wait_move()
    assert still_open(idle, 1.0) == []
    assert [host.status()["draining"] for host in (group.two, group.three)] == ["", ""]


@slow
def test_only_one_backup_takes_over_from_a_failed_host(group: Group) -> None:
    group.start(interval_ms=LONG_INTERVAL_MS)
    group.one.cable(plugged=False)
    group.wait_move()
    time.sleep(1)
    assert (group.three.status()["transitions"], group.three.status()["connections"]["tickles"]) == (1, 0)


def test_failed_health_check_moves_the_address_to_one_backup_and_resets_local_clients(group: Group) -> None:
    class Ready(http.server.BaseHTTPRequestHandler):
        def do_GET(self) -> None:
            self.send_response(200)
            self.send_header("Content-Length", "0")
            self.end_headers()

    pod = group.pod(group.one)
    with inside(group.one.namespace, lambda: http.server.HTTPServer(("127.0.0.1", 8080), Ready)) as api:
        threading.Thread(target=api.serve_forever, args=(0.02,), daemon=True).start()
        group.start(interval_ms=LONG_INTERVAL_MS, health={"url": "http://127.0.0.1:8080/readyz", "interval_ms": 100})
        idle = [each for client in (group.client, group.one, pod, group.two) for each in group.connect(client)]
        api.shutdown()
    group.wait_move()
    assert still_open(idle, 1.0) == []
    wait_for(lambda: group.one.status()["connections"]["resets"] >= len(idle), "the former holder aborts its sockets")
    assert [host.status()["draining"] for host in group.routers] == [""] * 3
    assert group.three.status()["transitions"] == 1


@slow
def test_clients_of_the_loser_are_reset_when_a_partition_heals(group: Group) -> None:
    group.start()
    with group.lab.filtered(f'iifname "{group.one.port}" drop; oifname "{group.one.port}" drop'):
        group.lab.wait_holder(1, 2)
        idle = group.connect(group.client, group.two) + group.connect(group.two, group.two)
        kept = group.connect(group.one)
        time.sleep(0.2)
    group.lab.wait_holder(1)
    assert still_open(idle, 1.0) == []
    assert still_open(kept, 1.0) == [0]
    assert group.two.status()["draining"] == ""


@slow
def test_planned_move_resets_only_the_clients_that_cannot_be_forwarded(group: Group) -> None:
    pod = group.pod(group.client)
    group.start()
    idle = [each for client in (group.client, pod, group.one, group.two) for each in group.connect(client)]
    assert group.one.ask("move", to=group.two.address)["ok"]
    assert still_open(idle, 3.0) == [0, 1, 2]


def test_two_planned_moves_in_a_row_keep_the_connections_of_the_second_holder(group: Group) -> None:
    group.start()
    assert group.one.ask("move", to=group.two.address)["ok"]
    idle = group.connect(group.client, group.two)
    assert group.two.ask("move", to=group.three.address)["ok"]
    assert still_open(idle, 1.0) == [0]


@slow
def test_failover_soon_after_planned_moves_forwards_nothing_to_the_failed_host(group: Group) -> None:
    group.start(interval_ms=LONG_INTERVAL_MS)
    assert group.one.ask("move", to=group.two.address)["ok"]
    time.sleep(0.5)
    assert group.two.ask("move", to=group.one.address)["ok"]
    time.sleep(0.5)
    idle = group.connect(group.client)
    time.sleep(0.5)
    group.one.cable(plugged=False)
    group.wait_move()
    assert still_open(idle, 1.0) == []


@slow
def test_restarted_backup_learns_thousands_of_connections(group: Group) -> None:
    limit = resource.getrlimit(resource.RLIMIT_NOFILE)[1]
    resource.setrlimit(resource.RLIMIT_NOFILE, (limit, limit))
    count = min(20_000, limit // 2 - 500)
    group.start()
    idle = group.connect(group.client, count=count)
    group.two.kill()
    group.two.start()
    wait_for(lambda: group.two.status()["connections"]["known"] == count, "the whole list arrives", 5)
    assert group.one.status()["transitions"] == 2
    group.one.cable(plugged=False)
    group.wait_move()
    begin = time.monotonic()
    assert still_open(idle, 5.0) == []
    print(f"{count} connections were reset in {time.monotonic() - begin:.2f} s")
