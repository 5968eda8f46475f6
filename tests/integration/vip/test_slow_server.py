"""Test that a server which is only slow keeps its connections, and loses the address only to a better one."""

import contextlib
import signal
import socket
import sys
import time
from collections.abc import Iterator

import pytest

from tests.support.netns.hosts import VIP, Host, Lab, wait_for
from tests.support.netns.switch import inside
from tests.support.servers.processes import suspend

pytestmark = pytest.mark.alone

MOVE_S, RESET_S, DRAIN_S = 1.5, 5.0, 2
HEALTH = {"url": "http://127.0.0.1:6443/readyz", "interval_ms": 100, "timeout_ms": 500}
AUTH = {"mode": "enforce", "keys": [{"id": 1, "secret": "5a" * 32}], "send_key_id": 1}
SERVER = """
import socket, sys, threading
def serve(connection):
    with connection:
        while request := connection.recv(999):
            ready = b"HTTP/1.1 200 OK\\r\\nContent-Length: 0\\r\\n\\r\\n"
            connection.sendall(sys.argv[1].encode() if request == b"?" else ready)
listener = socket.create_server(("", 6443))
while True:
    threading.Thread(target=serve, args=(listener.accept()[0],)).start()
"""


class Group:
    """Three routers whose servers answer "?" with the host's number, and a client host. Host 1 holds the address."""

    def __init__(self, lab: Lab, stack: contextlib.ExitStack) -> None:
        self.lab, self.stack = lab, stack
        self.one, self.two, self.three, self.client = (lab.host() for _ in range(4))
        self.routers = (self.one, self.two, self.three)
        for host in self.routers:
            host.inside("sysctl", "-qw", "net.ipv4.ip_forward=1")
            host.server = host.spawn(sys.executable, "-c", SERVER, str(host.number))
            host.vip(auth=AUTH, drain_s=DRAIN_S, health={**HEALTH, "move_after_s": MOVE_S, "reset_after_s": RESET_S})
            wait_for(lambda host=host: host.status()["health"]["healthy"], "the server answers")  # type: ignore[misc]
            lab.wait_holder(1)

    def connect(self, server: Host) -> socket.socket:
        connection = inside(self.client.namespace, lambda: socket.create_connection((VIP, 6443), 20))
        assert who(self.stack.enter_context(connection)) == server.number
        return connection

    def stall_until_moved(self, host: Host) -> Host:
        """Freeze the holder's server, and return the host that takes over."""
        freeze(host)
        wait_for(lambda: host.status()["draining"] and not host.holds(), "the address moves")
        return wait_for(lambda: next((each for each in self.routers if each.holds()), None), "a holder")  # type: ignore[no-any-return]


@pytest.fixture
def group(lab: Lab) -> Iterator[Group]:
    with contextlib.ExitStack() as stack:
        yield Group(lab, stack)


def freeze(host: Host, frozen: bool = True) -> None:
    assert host.server is not None
    if frozen:
        suspend(host.server.pid)
    else:
        host.server.send_signal(signal.SIGCONT)


def who(connection: socket.socket) -> int:
    connection.sendall(b"?")
    return int(connection.recv(1))


def test_connections_outlast_the_drain_limit_and_a_second_move(group: Group) -> None:
    first = group.connect(group.one)
    successor = group.stall_until_moved(group.one)
    second = group.connect(successor)
    freeze(group.one, frozen=False)
    time.sleep(RESET_S + 1)
    assert (who(first), group.lab.holders()) == (1, [successor.number])
    # Only host 1 can take over without breaking its own connections.
    assert group.stall_until_moved(successor) is group.one
    freeze(successor, frozen=False)
    assert (who(first), who(second)) == (1, successor.number)
    second.close()
    wait_for(lambda: not any(host.status()["draining"] for host in group.routers), "the drain ends by itself")
    assert who(first) == 1


@pytest.mark.parametrize("fault", ["frozen for good", pytest.param("cable", marks=pytest.mark.slow)])
def test_drained_connections_are_reset_if_their_server_will_not_answer(group: Group, fault: str) -> None:
    idle = group.connect(group.one)
    successor = group.stall_until_moved(group.one)
    kept = group.connect(successor)
    if fault == "cable":
        freeze(group.one, frozen=False)
        time.sleep(DRAIN_S + 1)
        group.one.cable(plugged=False)
    with pytest.raises(ConnectionResetError):
        idle.recv(1)
    wait_for(lambda: not successor.status()["draining"], "the forwarding ends")
    assert who(kept) == successor.number


def test_nothing_happens_if_all_servers_stall_and_the_holder_is_first_to_stall_and_last_to_recover(
    group: Group,
) -> None:
    idle = group.connect(group.one)
    for host in group.routers:
        freeze(host)
        time.sleep(0.1)
    time.sleep(RESET_S + 0.5)
    for host in reversed(group.routers):
        freeze(host, frozen=False)
        time.sleep(0.3)
    time.sleep(MOVE_S)
    assert (who(idle), [host.status()["transitions"] for host in group.routers]) == (1, [2, 1, 1])
