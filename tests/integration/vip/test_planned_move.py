"""Test planned moves under traffic, with new requests and with connections that were already open."""

import json
import signal
import socket
import sys
import time
from pathlib import Path

import pytest

from tests.support.netns.hosts import VIP, VIP6, Host, Lab, wait_for
from tests.support.netns.switch import inside
from tests.support.netns.traffic import serve, traffic

pytestmark = pytest.mark.alone


@pytest.mark.parametrize("how", ["move", "stop", pytest.param("move-ipv6", marks=pytest.mark.slow)])
def test_planned_move_drops_no_request_or_connection(lab: Lab, how: str) -> None:
    one, two, client = lab.host(), lab.host(), lab.host()
    for host in (one, two):
        serve(host)
    ipv6 = how.endswith("ipv6")
    vip = VIP6 if ipv6 else VIP
    for host in (one, two):
        overrides = {"addresses": ["fe80::5e:1/64", f"{VIP6}/128"], "source": host.address6} if ipv6 else {}
        host.vip(peers=[peer.address6 for peer in (one, two) if ipv6 and peer is not host], **overrides)
        lab.wait_holder(1, address=vip)
    wait_for(lambda: two.status()["received"], "the backup receives an advertisement")
    running = traffic(client, vip)
    time.sleep(0.5)
    if how.startswith("move"):
        assert one.ask("move", to=two.address6 if ipv6 else two.address)["ok"]
    else:
        one.kill(signal.SIGTERM)
        lab.wait_holder(2, address=vip)
        one.vip()  # Simulate a restart.
    lab.wait_holder(2, address=vip)
    time.sleep(1)
    assert two.status()["draining"] == "forwarding", two.status()
    output, _ = running.communicate("\n", timeout=30)
    result = json.loads(output)
    assert result["errors"] == []
    assert result["before"] == result["after"] == ["1"] * 21
    assert result["requests"].get("1", 0) > 0
    assert result["requests"].get("2", 0) > 0


def test_preferred_holder_waits_for_slow_forwarding_rules(lab: Lab, tmp_path: Path) -> None:
    """A rollout moves the address like this, while image imports and kube-proxy keep nft waiting."""
    one, two, client = lab.host(), lab.host(), lab.host()
    (nft := tmp_path / "nft").write_text('#!/bin/sh\n/bin/sleep 1\nexec /usr/sbin/nft "$@"\n')
    nft.chmod(0o755)
    start = f"from kubefort_agent.vip import drain, main; drain.NFT = ({str(nft)!r},); main.main()"
    two.command = (sys.executable, "-c", start)
    for host in (one, two):
        serve(host)
    one.vip(priority=253)
    lab.wait_holder(1)
    running = traffic(client, VIP)
    two.vip(priority=254, preempt=True)
    lab.wait_holder(2)
    time.sleep(1)
    result = json.loads(running.communicate("\n", timeout=30)[0])
    assert result["errors"] == []
    assert result["before"] == result["after"] == ["1"] * 21


# A restart takes seconds on a busy machine.
@pytest.mark.parametrize(("how", "drain_s"), [("move", 3), pytest.param("restart", 10, marks=pytest.mark.slow)])
def test_connections_left_after_the_drain_are_reset(lab: Lab, how: str, drain_s: int) -> None:
    one, two, client = lab.host(), lab.host(), lab.host()
    for host in (one, two):
        serve(host)
        host.vip(drain_s=drain_s)
        lab.wait_holder(1)
    wait_for(lambda: two.status()["received"], "the backup receives an advertisement")
    with inside(client.namespace, lambda: socket.create_connection((VIP, 6443), 40)) as idle:
        idle.sendall(b"?\n")
        assert idle.recv(9) == b"1\n"
        if how == "move":
            assert one.ask("move", to=two.address)["ok"]
        else:
            one.kill(signal.SIGTERM)
            one.start()
        idle.sendall(b"?\n")
        assert idle.recv(9) == b"1\n"
        with pytest.raises(ConnectionResetError):
            idle.recv(9)


def test_former_holder_finishes_its_connections_and_uses_the_holder_once_its_server_has_exited(lab: Lab) -> None:
    one, two, client = lab.host(), lab.host(), lab.host()
    processes = []
    for host in (one, two):
        serve(host)
        processes.append((host.server, host.spawn(sys.executable, "-m", "http.server", "--bind=127.0.0.1", "8080")))
        host.vip(drain_s=600, health={"url": "http://127.0.0.1:8080/", "interval_ms": 100})
        wait_for(lambda host=host: host.status()["health"]["healthy"], "the check passes")  # type: ignore[misc]
        lab.wait_holder(1)
    server, readiness = processes[0]
    assert server is not None
    wait_for(lambda: two.status()["received"], "the backup receives an advertisement")

    def connect(host: Host) -> socket.socket:
        return inside(host.namespace, lambda: socket.create_connection((VIP, 6443), 20))

    def who(connection: socket.socket) -> int:
        connection.sendall(b"?\n")
        return int(connection.recv(9))

    with connect(one) as own, connect(two) as successors, connect(client) as other:
        assert [who(each) for each in (own, successors, other)] == [1, 1, 1]
        assert one.ask("move", to=two.address)["ok"]
        readiness.kill()
        wait_for(lambda: one.status()["health"]["cause"] == "refused", "the check fails")
        time.sleep(1)
        assert (who(own), who(other)) == (1, 1)
        server.kill()
        wait_for(lambda: not one.status()["draining"], "the drain ends")
    with connect(one) as own:
        assert who(own) == 2
