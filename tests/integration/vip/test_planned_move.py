"""Test planned moves under traffic, with new requests and with connections that were already open."""

from __future__ import annotations

import json
import signal
import socket
import time

import pytest

from tests.support.netns.hosts import VIP, VIP6, Lab, wait_for
from tests.support.netns.switch import inside
from tests.support.netns.traffic import serve, traffic

pytestmark = pytest.mark.alone


@pytest.mark.parametrize(
    "how", ["move", "stop", *(pytest.param(each, marks=pytest.mark.slow) for each in ("take", "move-ipv6"))]
)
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
    elif how == "take":
        assert two.ask("take")["ok"]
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
